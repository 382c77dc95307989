// The table's program on Fastify.
import Fastify from 'fastify';
import { attach } from 'funk-cluster';
import { KINDS, PORT, Redirect, ROUTES, run } from './kinds.mjs';

const app = Fastify({ routerOptions: { maxParamLength: 8192 } });
app.setErrorHandler((error, request, reply) => (error instanceof Redirect ? reply.redirect('/', 303) : reply.send(error)));
for (const [method, url, kind, view] of ROUTES) {
  const respond = (entity, request, reply) => run(view, entity, { ...request.params, body: request.body, user: request.headers['x-user'] }).then((body) => reply.type('application/json').send(body));
  app.route({ method, url, handler: kind ? kind.fastifyHandler('key', respond) : (request, reply) => respond(undefined, request, reply) });
}
attach(app.server, KINDS);
await app.listen({ port: PORT, host: '127.0.0.1' });
