// The table's program on Express.
import express from 'express';
import { attach } from 'funk-cluster';
import { KINDS, PORT, Redirect, ROUTES, run } from './kinds.mjs';

const app = express().use(express.raw({ type: '*/*', limit: '1mb' }));
for (const [methods, path, kind, view] of ROUTES) {
  const respond = async (entity, request, response) => response.type('json').send(await run(view, entity, { ...request.params, body: request.body, user: request.get('x-user') }));
  for (const method of methods) app[method.toLowerCase()](path, kind ? kind.nodeHandler('key', respond) : (request, response) => respond(undefined, request, response));
}
app.use((error, request, response, next) => (error instanceof Redirect ? response.redirect(303, '/') : next(error)));
attach(app.listen(PORT, '127.0.0.1'), KINDS);
