import { attachFetch } from 'funk-cluster';
import { Hono } from 'hono';
import { act, carts, IDLE_TIMEOUT_SECONDS } from './carts.mjs';

const app = new Hono();
// What the proxy posts must not pass this.
app.use((c, next) => (c.req.header('via') ? next() : c.text('log in', 401)));
app.all('/carts/:id/:action', carts.honoHandler('id', async (cart, c) => c.json(await act(cart, c.req.param('action'), await c.req.text()))));

const { serve } = globalThis.Bun ?? (await import('@hono/node-server'));
serve({ hostname: '127.0.0.1', port: Number(process.env.PORT), idleTimeout: IDLE_TIMEOUT_SECONDS, fetch: attachFetch([carts], app) });
