// The program behind the console's checks. An order is paid, charged and then shipped, which fails until the file `carrier-is-up` exists.
import { appendFileSync, existsSync } from 'node:fs';
import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';
import { FunkError, Kind, Limit, attach, message } from 'funk-cluster';

const FOLDER = process.env.SHARED;
const DAY = 86_400;

const [orders, customers, invoices, notes] = ['order', 'customer', 'invoice', 'note'].map((name) => new Kind(name));
const [parcels, docs, zones] = ['parcel', 'doc', 'zone'].map((name) => new Kind(name));
const payments = new Limit('payments', { concurrency: 10, perKey: 5, rate: [6000, 60] });
const Placed = message('Placed');
const [Blocking, Refused] = [message('Blocking'), message('Refused')];

function charge(job, id) {
  appendFileSync(`${FOLDER}/charges`, `${job.key}\n`);
  return { charge: `ch_${id.slice(0, 8)}`, cents: 4200 };
}

function ship(job) {
  if (!existsSync(`${FOLDER}/carrier-is-up`)) throw new Error(`the carrier has responded with 503 for ${job.key}`);
  return { parcel: `P-${job.key}` };
}

const setStatus = (order, status) => order.update((value) => ({ ...value, status }));

orders.index('status', (order) => [order.status]);
zones.index('size', (zone) => [zone.size]);
orders.timer('remind', () => {});
orders.job('fulfil', async (job) => {
  await job.step('reserve', () => ({ warehouse: 'Leeds' }));
  if (!(await job.waitFor('payment', { after: DAY }))) return;
  await job.step('charge', async (id) => {
    await setStatus(job, 'paid');
    return charge(job, id);
  }, { limit: payments.key('acme') });
  await job.step('ship', () => ship(job), { attempts: 3, backoff: 0.02 });
  await setStatus(job, 'shipped');
});

customers.on(Placed, (customer, { order }) => customer.log('orders').append({ order }));
invoices.job('collect', (job) => job.waitFor('payment', { after: DAY }));

// A note puts one text wherever a program can put text.
const fail = (what, body) => {
  throw new Error(`${what} ${body}`);
};
notes.job('job', async (job) => {
  const { body } = await job.get();
  await job.step(`step${body}`, () => `result ${body}`);
  await job.waitFor(`signal${body}`);
  await job.step('failing', () => fail('step error', body), { backoff: DAY, maxBackoff: DAY });
});
notes.timer('timer', (_, body) => fail('timer error', body));
notes.on(Blocking, (_, body) => fail('inbox error', body));
notes.on(Refused, (_, body) => {
  throw new FunkError(422, `refusal ${body}`);
});

async function writeNote(note, body) {
  note.set({ body });
  for (let number = 0; number < 60; number++) {
    note.map(`map${body}`).put(`item ${String(number).padStart(2, '0')} ${body}`, `row ${body}`);
    note.log(`log${body}`).append(`entry ${number} ${body}`);
  }
  note.addTerm('words', `term ${body}`);
  note.setTimer(`timer:${body}`, { after: 0 });
  note.send(notes, note.key, Refused(`rejected ${body}`));
  note.send(notes, note.key, Blocking(`blocked ${body}`));
  note.send(notes, note.key, Blocking(`delayed ${body}`), { after: DAY });
  note.startJob('job');
  await note.signalJob('job', `signal${body}`, `received ${body}`);
  await note.signalJob('job', `unread${body}`, `unread ${body}`);
}

/** The stages that a parcel's job can have. A gate is a step that fails until its file exists. */
const STAGES = {
  wait: (job, name) => job.waitFor(name, { after: DAY }),
  step: (job, name) => job.step(name, () => name),
  child: (job, name) => job.run(name, invoices, name, 'collect'),
  fail: (job, name, error) => job.step(name, () => fail(error.replace('KEY', job.key), 'today'), { attempts: 1 }),
  gate: (job, name) => job.step(name, () => existsSync(`${FOLDER}/${name} ${job.key}`) || fail('the gate is', 'closed'), { backoff: 1, maxBackoff: 1 }),
};
parcels.job('deliver', async (job) => {
  for (const [stage, ...details] of (await job.get()).stages) await STAGES[stage](job, ...details);
});

function dispatch(parcel, stages) {
  parcel.set({ stages: JSON.parse(stages) });
  parcel.startJob('deliver');
}

function writeRow(doc, body) {
  const [key, value] = JSON.parse(body);
  return value === undefined ? doc.map('rows').delete(key) : doc.map('rows').put(key, value);
}

function post(doc, body) {
  const [type, receiver, text] = JSON.parse(body);
  doc.send(notes, receiver, { Blocking, Refused }[type](text));
}

function place(order) {
  order.set({ customer: 'ann', status: 'unpaid', cents: 4200, address: { street: '1 Mill Lane', city: 'York' } });
  order.map('items').put('figs', { count: 2 });
  order.map('items').put('tea', { count: 1 });
  order.setTimer('remind', { after: DAY / 2 });
  order.send(customers, 'ann', Placed({ order: order.key }));
  order.startJob('fulfil');
}

/** Each POST to /NAME/KEY has its kind and its change. A GET responds with the value. */
const ROUTES = {
  order: [orders, place],
  payment: [orders, (order) => order.signalJob('fulfil', 'payment', { card: 'visa' })],
  note: [notes, writeNote],
  parcel: [parcels, dispatch],
  scan: [parcels, (parcel, signal) => parcel.signalJob('deliver', signal, true)],
  label: [parcels, (parcel, label) => parcel.update((value) => ({ ...value, label }))],
  doc: [docs, (doc, json) => doc.set(JSON.parse(json))],
  row: [docs, writeRow],
  post: [docs, post],
  zone: [zones, (zone, size) => zone.set({ size: Number(size) })],
};

const server = createServer((request, response) => {
  const [, name, key] = request.url.split('/');
  if (!ROUTES[name]) return response.writeHead(404).end();
  const [kind, change] = ROUTES[name];
  const serve = async (entity) => {
    if (request.method === 'POST') await change(entity, await text(request));
    response.end(JSON.stringify((await entity.get()) ?? null));
  };
  return kind.nodeHandler(() => decodeURIComponent(key), serve)(request, response);
});
attach(server.listen(process.env.PORT, '127.0.0.1'), [orders, customers, invoices, notes, parcels, docs, zones]);
