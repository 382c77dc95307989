// Aborts the signal of an entity when nothing waits for its work any more.
import type { ServerResponse } from 'node:http';

const SIGNALS = ['SIGTERM', 'SIGINT'] as const;

/** Each cancels a running job. */
const jobs = new Set<() => void>();

function stopListening(): void {
  for (const signal of SIGNALS) process.off(signal, shutDown);
}

/** A server that closes gracefully would wait for its jobs. The proxy starts them again. */
function shutDown(signal: NodeJS.Signals): void {
  stopListening();
  for (const cancel of jobs) cancel();
  jobs.clear();
  // Without this listener the signal would have ended the process.
  if (process.listenerCount(signal) === 0) process.kill(process.pid, signal);
}

/** The proxy closes the connection when a job is cancelled or moves, and when a client leaves. */
export function cancelWith(response: ServerResponse, controller: AbortController, isJob: boolean): void {
  const abort = (reason: string) => controller.abort(new DOMException(reason, 'AbortError'));
  function cancel() {
    abort('the program is shutting down');
    response.destroy();
  }
  function closed() {
    if (!response.writableEnded) abort('the work was cancelled, or has moved to another node');
    if (jobs.delete(cancel) && jobs.size === 0) stopListening();
  }
  if (response.destroyed) return closed();
  response.once('close', closed);
  // First, so that it still sees the listeners that were added with `once`.
  if (isJob && jobs.add(cancel).size === 1) for (const signal of SIGNALS) process.prependListener(signal, shutDown);
}
