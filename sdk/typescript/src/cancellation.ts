// Aborts the signal of an entity when nothing waits for its work any more.
import type { ServerResponse } from 'node:http';

const SIGNALS = ['SIGTERM', 'SIGINT'] as const;
/** Lets a server in the style of `fetch` write the responses of stopped jobs. Without one, a job counts as crashed. */
const EXIT_DELAY_MS = 20;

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
  if (process.listenerCount(signal) === 0) setTimeout(() => process.kill(process.pid, signal), EXIT_DELAY_MS);
}

/** Node creates a signal on its first use, which is slow. Most requests only need to know whether they were aborted. */
export class Controller extends AbortController {
  isAborted = false;

  override abort(reason?: unknown): void {
    this.isAborted = true;
    super.abort(reason);
  }
}

const abort = (controller: AbortController, reason: string) => controller.abort(new DOMException(reason, 'AbortError'));
const CANCELLED = 'the work was cancelled, or has moved to another node';

/** Stops a job at SIGTERM or SIGINT, until the result is called. */
export function cancelAtShutdown(controller: AbortController, response?: ServerResponse): () => void {
  function cancel() {
    abort(controller, 'the program is shutting down');
    response?.destroy();
  }
  // First, so that it still sees the listeners that were added with `once`.
  if (jobs.add(cancel).size === 1) for (const signal of SIGNALS) process.prependListener(signal, shutDown);
  return () => void (jobs.delete(cancel) && jobs.size === 0 && stopListening());
}

/** The proxy closes the connection when a job is cancelled or moves, and when a client leaves. */
export function cancelWith(response: ServerResponse, controller: AbortController, isJob: boolean): void {
  const closed = () => void (response.writableEnded || abort(controller, CANCELLED));
  if (response.destroyed) return closed();
  response.once('close', closed);
  if (isJob) response.once('close', cancelAtShutdown(controller, response));
}

/** A server in the style of `fetch` reports a closed connection through the signal of its request. */
export function cancelWithSignal(signal: AbortSignal, controller: AbortController): void {
  if (signal.aborted) abort(controller, CANCELLED);
  else signal.addEventListener('abort', () => abort(controller, CANCELLED));
}
