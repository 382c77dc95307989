// The table's program on Hono.
import { serve } from '@hono/node-server';
import { attachFetch } from 'funk-cluster';
import { Hono } from 'hono';
import { KINDS, PORT, Redirect, ROUTES, run } from './kinds.mjs';

const app = new Hono();
for (const [methods, path, kind, view] of ROUTES) {
  async function respond(entity, c) {
    const given = { ...c.req.param(), body: Buffer.from(await c.req.arrayBuffer()), user: c.req.header('x-user') };
    return c.body(await run(view, entity, given), 200, { 'content-type': 'application/json' });
  }
  app.on(methods, path, kind ? kind.honoHandler('key', respond) : (c) => respond(undefined, c));
}
app.onError((error, c) => (error instanceof Redirect ? c.redirect('/', 303) : c.text(error.message, 500)));
serve({ port: PORT, hostname: '127.0.0.1', fetch: attachFetch(KINDS, app) });
