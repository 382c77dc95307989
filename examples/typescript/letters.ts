// Sends each line of a document as a letter. Each line is a child of one run. In this folder, once it is built:
//
//   python3 ../python/mail/provider.py &
//   npm run letters
//   run=$(seq 1000 | curl --data-binary @- 127.0.0.1:8080/documents/1)
//   curl 127.0.0.1:8080/documents/1/$run
//
// If the run is cancelled or its document is deleted, the letters that are still being sent are recalled.
import express, { type Request, type Response } from 'express';
import { attach, JobFailed, Kind, Limit } from 'funk-cluster';

const PROVIDER = new Limit('provider', { concurrency: 10 });
const [documents, letters] = [new Kind('document'), new Kind('letter')];

documents.job('send-all', (job, text: string) => {
  const lines = text.replace(/\r?\n$/, '').split(/\r?\n/);
  return Promise.all(lines.map((line, number) => job.run<string>(`${number}`, letters, `${job.key}-${number}`, 'send', line)));
});

letters.job('send', (job, line: string) => job.step('send', (id) => call('letters', id, line), { limit: PROVIDER }));

letters.onJobFailed(async (job) => {
  const id = await job.begun('send');
  if (id) await job.step('recall', () => call('recalls', id, ''));
});

/** Calls the provider, with `id` as the idempotency key. Returns the receipt. */
async function call(queue: string, id: string, text: string): Promise<string> {
  const response = await fetch(`http://127.0.0.1:${process.env.PROVIDER_PORT ?? 9000}/send/${queue}`, { method: 'POST', body: text, headers: { 'idempotency-key': id } });
  if (!response.ok) throw new Error(`the provider has responded with ${response.status}`);
  return response.text();
}

const app = express().use(express.text({ type: () => true }));

app.post('/documents/:id', async (request, response) => {
  response.type('text').send(await documents.start(request.params.id, 'send-all', request.body));
});

app.get('/documents/:id/:run', async (request, response) => {
  try {
    response.json(await documents.runResult(request.params.id, request.params.run));
  } catch (error) {
    response.status(error instanceof JobFailed ? 500 : 504).type('text').send(String(error));
  }
});

app.delete('/documents/:id', documents.nodeHandler('id', (document, request: Request, response: Response) => {
  document.delete();
  response.end();
}));

attach(app.listen(Number(process.env.PORT), '127.0.0.1'), [documents, letters]);
