// The part of kinds.mjs with calls, rejections and converted keys. No flag names its routes.
import { getRequestListener } from '@hono/node-server';
import express from 'express';
import Fastify from 'fastify';
import { bytes, FunkError, Kind, message, nodeHandler, structured, text } from 'funk-cluster';
import { Hono } from 'hono';
import { HTTPException } from 'hono/http-exception';
import { validator } from 'hono/validator';

export const payers = new Kind('payer');
export const wallets = new Kind('wallet', { key: Number });
const [Pay, Tip, Settle, Throw] = ['Pay', 'Tip', 'Settle', 'Throw'].map((name) => message(name));
const Book = message('Book', { codec: structured, replyCodec: structured });
const Spell = message('Spell', { codec: bytes, replyCodec: text });

/** How often the handlers of each key have run. */
const runs = {};
const isFirstRun = ({ key }) => (runs[key] = (runs[key] ?? 0) + 1) === 1;

for (const type of [Pay, Tip]) wallets.on(type, (wallet, amount) => wallet.update((paid = 0) => paid + amount));
wallets.on(Spell, (wallet, data) => data.join());
wallets.on(Book, (wallet, date) => {
  if (date.getTime() === 0) throw new FunkError(422, 'too early é');
  return new Map([[date, 1n]]);
});

const errors = {
  funk: (status) => new FunkError(status, 'refused'),
  hono: (status) => new HTTPException(status, { message: 'refused' }),
  response: (status) => new HTTPException(status, { res: Response.json({ need: 5 }) }),
  fastify: () => Object.assign(new Fastify.errorCodes.FST_ERR_NOT_FOUND(), { message: 'refused' }),
  // Express's parsers fail with the exceptions of http-errors.
  express: () => new Promise((resolve) => express.json()({ headers: { 'content-length': '1', 'content-type': 'application/json; charset=x' } }, {}, resolve)),
  client: (status) => Object.assign(new Error('refused'), { status, statusCode: status }),
  callee: () => wallets.call(6, Book(new Date(0))),
  proxy: () => wallets.keys.find({ cursor: '!' }),
};
wallets.on(Throw, async (wallet, [how, status]) => {
  wallet.set(100);
  if (isFirstRun(wallet)) throw await errors[how](status);
});
payers.onRejected(Book, (payer, date, rejection) => payer.set([date.getTime(), rejection]));

/** Its first run fails after its calls. The second begins with a call that the first has not made. */
async function settle(payer) {
  const isFirst = isFirstRun(payer);
  const replies = isFirst ? [] : [await wallets.call(payer.key, Tip(1))];
  replies.push(await wallets.call(payer.key, Pay(10)), await payer.call(wallets, payer.key, Pay(10)));
  if (isFirst) throw new FunkError(503, 'deliberate');
  payer.set(replies);
}
payers.on(Settle, settle).timer('settle', settle);
payers.job('settle', (job, attempts) => job.step('pay', () => settle(job), attempts ? { attempts: Number(attempts), backoff: 0.001 } : {}));
payers.job('twins', async (job) => job.set((await Promise.all(['a', 'b'].map((name) => job.step(name, () => wallets.call(job.key, Pay(10)))))).sort()));

const actions = {
  get: (entity) => entity.get(),
  runs: ({ key }) => runs[key],
  settle,
  message: (payer) => payer.send(payers, payer.key, Settle()),
  timer: (payer) => payer.setTimer('settle', { after: 0 }),
  job: (payer, name) => payer.startJob(name),
  callThrow: (payer, how) => payer.call(wallets, payer.key, Throw(how)),
  catchThrow: (payer, key) => payer.call(wallets, key, Throw(['funk', 503])).catch(({ status, isHandled, message }) => payer.set([status, isHandled, message])),
  sendThrow: (payer, how) => [Throw(how), Pay(1)].forEach((sent) => payer.send(wallets, payer.key, sent)),
  sendBook: (payer) => payer.send(wallets, payer.key, Book(new Date(0))),
  async codecs({ key }) {
    const [[date, count]] = await wallets.call(key, Book(new Date(5)));
    return [date.getTime(), typeof count, await wallets.call(key, Spell(Uint8Array.of(0, 255)))];
  },
  reach(payer, key) {
    const ways = [
      () => wallets.call(key, Pay(1)),
      () => payer.call(wallets, key, Pay(1)),
      () => payer.send(wallets, key, Pay(1)),
      () => wallets.transaction(key, (wallet) => wallet.set(1)),
      () => wallets.tail(key, 'log'),
      () => wallets.jobResult(key, 'job'),
    ];
    return Promise.all(ways.map((way) => Promise.resolve().then(way).catch(({ status }) => status)));
  },
};
const run = async (entity, request, response) => response.json((await actions[request.params.action](entity, request.body)) ?? null);
const claim = (payer) => payer.update((count = 0) => count + 1);

async function payTwice(key, { differs }) {
  const isFirst = isFirstRun({ key });
  await wallets.call(key, Pay(differs && !isFirst ? 11 : 10));
  const paid = await wallets.call(key, Pay(10));
  if (isFirst) throw new FunkError(503, 'deliberate');
  return paid;
}

const hono = new Hono();
hono.post('/pay/hono/:key', async (c) => c.json(await payTwice(c.req.param('key'), await c.req.json())));
hono.post('/payer/:id/hono/claim', validator('param', ({ id }) => ({ id: id.toLowerCase() })), payers.honoHandler('id', async (payer, c) => c.json(await claim(payer))));
hono.post('/payer/:id/hono/refuse', (c) => payers.withEntity(c.req.raw, c.req.param('id'), (payer) => claim(payer).then(() => Promise.reject(errors.funk(409)))));
hono.post('/payer/:id/hono/relay', payers.honoHandler('id', (payer) => actions.callThrow(payer, ['response', 403])));
const fastify = Fastify();
fastify.post('/payer/:id/fastify/claim', { schema: { params: { type: 'object', properties: { id: { type: 'integer' } } } } }, payers.fastifyHandler('id', claim));
fastify.post('/pay/fastify/:key', (request) => payTwice(request.params.key, request.body));
await fastify.ready();

export const paymentRoutes = express.Router();
// Routes without a key, whose first run fails after its call.
for (const [framework, serve] of Object.entries({ hono: getRequestListener(hono.fetch), fastify: fastify.routing })) paymentRoutes.post(`/pay/${framework}/:key`, (request, response) => serve(request, response));
paymentRoutes.post('/pay/express/:key', express.json(), async (request, response) => response.json(await payTwice(request.params.key, request.body)));
paymentRoutes.post('/pay/listener/:key', (request, response, next) => request.resume().on('end', () => payTwice(request.params.key, {}).then((paid) => response.json(paid), next)));
for (const kind of [payers, wallets]) paymentRoutes.post(`/${kind.name}/:key/:action`, express.json({ strict: false }), kind.nodeHandler('key', run));
paymentRoutes.post('/payer/:key/untyped/:action', nodeHandler(run));
paymentRoutes.post('/payer/:id/express/claim', payers.nodeHandler((request) => parseInt(request.params.id), async (payer, request, response) => response.json(await claim(payer))));
paymentRoutes.post('/payer/:id/hono/:action', getRequestListener(hono.fetch));
paymentRoutes.post('/payer/:id/fastify/claim', (request, response) => fastify.routing(request, response));
