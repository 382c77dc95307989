// Finds the status and the body with which a handler has refused a call or a message.
import { CalleeError, contentTypeOf, FunkError, PlatformError } from './error.js';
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
  res?: Response;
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

/** Whether the error of a message's handler is final. A rollout or a retry may cure any other. A callee's error is no verdict on the message, whose earlier calls have taken effect. */
export function isRejection(error: unknown): boolean {
  const status = statusOf(error) ?? 500;
  return status < 500 && !TRANSIENT_STATUSES.includes(status) && !(error instanceof PlatformError || error instanceof CalleeError) && !isExcused(error);
}

export const reasonOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

/** The message of an error, or the body of the response that Hono's exception may have. */
export async function contentOf(error: unknown): Promise<{ text: string; isJson: boolean }> {
  const { res }: Exception = error ?? {};
  const hasBody = statusOf(error) !== undefined && typeof res?.clone === 'function' && !res.bodyUsed;
  // A copy, because the program may throw one exception many times.
  const body = hasBody ? await res.clone().text() : '';
  const type = body ? res?.headers.get('content-type') : error instanceof FunkError ? contentTypeOf(error) : undefined;
  return { text: body || reasonOf(error), isJson: /^application\/([\w.-]+\+)?json\b/.test(type ?? '') };
}

/** What the caller of a handler learns of its error. Frameworks show that to clients, so the text of an unexpected one stays in the log. */
export async function contentForCaller(error: unknown): ReturnType<typeof contentOf> {
  if (error instanceof FunkError || (statusOf(error) ?? 500) !== 500) return contentOf(error);
  return { text: `the handler threw ${error instanceof Error ? error.name : 'an exception'}; see the program's log`, isJson: false };
}
