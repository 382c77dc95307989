// Finds the status with which a handler has refused a call or a message.
import { FunkError, PlatformError } from './error.js';
import { isExcused } from './failures.js';

/** These ask for a retry. */
const TRANSIENT_STATUSES = [408, 425, 429];

/** What marks the HTTP exceptions of frameworks. */
interface Exception {
  name?: unknown;
  status?: unknown;
  statusCode?: unknown;
  expose?: unknown;
  getResponse?: unknown;
  isBoom?: unknown;
  output?: { statusCode?: unknown };
  digest?: unknown;
}

function declaredStatus(error: Exception): unknown {
  // The second is from http-errors, which Express, Koa and @fastify/sensible use. The third is from Hono or NestJS.
  if (error instanceof FunkError || typeof error.expose === 'boolean' || typeof error.getResponse === 'function') return error.status;
  if (error.name === 'FastifyError') return error.statusCode;
  if (error.isBoom) return error.output?.statusCode;
  return /^NEXT_HTTP_ERROR_FALLBACK;(\d+)$/.exec(String(error.digest))?.[1];
}

/** The status of a `FunkError` or of a framework's HTTP exception. The errors of HTTP clients have one too, but that is another server's. */
export function statusOf(error: unknown): number | undefined {
  const status = Number(declaredStatus(error ?? {}));
  return Number.isInteger(status) && status >= 400 && status < 600 ? status : undefined;
}

/** Whether the error of a message's handler is final. A rollout or a retry may cure any other. */
export function isRejection(error: unknown): boolean {
  const status = statusOf(error) ?? 500;
  return status < 500 && !TRANSIENT_STATUSES.includes(status) && !(error instanceof PlatformError) && !isExcused(error);
}
