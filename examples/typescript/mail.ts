// Sends mail through a provider that allows ten calls at once, and 50 in 5 s. The limit holds across all nodes. In this folder, once it is built:
//
//   python3 ../python/mail/provider.py &
//   npm run mail
//   curl --json '{"tenant": "ann", "text": "hello"}' '127.0.0.1:8080/mails/[1-20]'
//   curl 127.0.0.1:9000/peaks
import express, { type Request, type Response } from 'express';
import { attach, FunkError, Kind, Limit } from 'funk-cluster';

const PROVIDER = `http://127.0.0.1:${process.env.PROVIDER_PORT ?? 9000}`;
// With `perKey`, one tenant's backlog leaves room for the others.
const MAIL = new Limit('mail', { concurrency: 10, perKey: 2, rate: [50, 5] });

interface Mail {
  tenant: string;
  text: string;
  receipt?: string;
}

const mails = new Kind<Mail>('mail', { strictJobs: true });

async function send({ tenant, text }: Mail, id: string, signal: AbortSignal): Promise<string> {
  const response = await fetch(`${PROVIDER}/send/${tenant}`, { method: 'POST', body: text, headers: { 'idempotency-key': id }, signal });
  if (!response.ok) throw new Error(`the provider has responded with ${response.status}`);
  return response.text();
}

mails.job('deliver', async (job) => {
  const mail = await job.snapshot.get();
  if (!mail) return;
  // While the step is queued, the job holds no worker, and the timeout does not run. Each retry queues again.
  const receipt = await job.step('send', (id, signal) => send(mail, id, signal), { limit: MAIL.key(mail.tenant), timeout: 30, maxBackoff: 60 });
  job.set({ ...mail, receipt });
});

const app = express().use(express.json());

app.post('/mails/:id', mails.nodeHandler('id', async (mail, request: Request, response: Response) => {
  const { tenant, text } = (request.body ?? {}) as Partial<Record<keyof Mail, unknown>>;
  if (typeof tenant !== 'string' || !/^[A-Za-z0-9]{1,64}$/.test(tenant) || typeof text !== 'string') throw new FunkError(422, 'a mail needs a tenant of letters and digits, and a text');
  if (await mail.get()) throw new FunkError(409, 'this mail exists already');
  mail.set({ tenant, text });
  mail.startJob('deliver');
  response.sendStatus(202);
}));

app.get('/mails/:id', mails.nodeHandler('id', async (mail, request: Request, response: Response) => {
  response.json((await mail.get()) ?? {});
}));

attach(app.listen(Number(process.env.PORT), '127.0.0.1'), [mails]);
