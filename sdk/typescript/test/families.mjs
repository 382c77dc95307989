// The part of jobs.mjs with runs and children.
import { GiveUp, JobFailed, Kind } from 'funk-cluster';

export const books = new Kind('book');
export const pages = new Kind('page');

const note = (job, text) => void job.log('notes').append(text);

pages.job('count', async (job, { text, seconds }) => {
  await job.step('note', () => note(job, text));
  if (seconds) await job.sleep('pause', { after: seconds });
  if (!text) throw new GiveUp('the page is empty');
  return text.split(' ').length;
});
pages.job('trace', (job) => job.traceparent);
books.job('trace', (job) => job.run('page', pages, job.key, 'trace'));
pages.job('erase', (job) => void job.delete());
pages.job('plain', (job, suffix) => (suffix === 'odd' ? new Map() : suffix));
pages.onJobFailed((job, reason) => job.jobName === 'count' && job.runId && job.step('undo', () => note(job, `undo ${job.argument.text}: ${reason}`)));

books.job('total', async (job, content) => {
  const counts = await Promise.all(content.map((page, number) => job.run(`page-${number}`, pages, job.key, 'count', page)));
  return counts.reduce((sum, words) => sum + words);
});
books.job('careful', async (job, page) => {
  const error = await job.run('page', pages, job.key, 'count', page, { timeout: 0.5 }).catch((error) => error);
  // The replay gets the same error.
  await job.sleep('pause', { after: 0.1 });
  return error instanceof JobFailed && error.message;
});
books.job('racing', (job) => {
  const child = (text, seconds) => job.child(pages, job.key, 'count', { text, seconds });
  return job.race('first', { steps: { slow: child('slow', 86_400), quick: child('quick', 0.2) } });
});

/** Calls a method of a kind, and responds with its result or its error. */
export async function callKind({ body: [kind, method, ...parameters] }, response) {
  const outcome = { book: books, page: pages }[kind][method](...parameters);
  response.json(await outcome.catch((error) => `${error.name}: ${error.message}`));
}
