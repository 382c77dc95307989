/* global Bun */
import { attachFetch } from 'funk-cluster';
import { act, carts, IDLE_TIMEOUT_SECONDS } from './carts.mjs';

const handler = carts.fetchHandler('id', async (cart, request) => Response.json(await act(cart, request.params.action, await request.text())));
const routes = { '/carts/:id/:action': { GET: handler, POST: handler } };
Bun.serve({ hostname: '127.0.0.1', idleTimeout: IDLE_TIMEOUT_SECONDS, routes, fetch: attachFetch([carts], { routes }) });
