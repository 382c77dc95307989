/** A failure with an HTTP status. Network errors keep their own types. */
export class FunkError extends Error {
  /** The name of the error's class. */
  override readonly name: string = 'FunkError';
  /** Whether the handler of a call has thrown it, so that the call has changed nothing. */
  readonly isHandled: boolean = false;

  /** Throw one with a 4xx status to reject a request, a call or a message. */
  constructor(
    /** The HTTP status. */
    readonly status: number,
    message: string,
  ) {
    super(message.trim() || `status ${status}`);
  }

  /** Hono responds with this if nothing catches the error, and logs nothing. Express and Fastify read `status`. */
  getResponse(): Response {
    if (isForClient(this)) return new Response(this.message, { status: this.status, headers: { 'content-type': contentTypeOf(this) } });
    console.error(this);
    return new Response('Internal Server Error', { status: 500 });
  }
}

/** A failure of the proxy or the SDK. Whatever its status, it is no handler's decision to reject a message. */
export class PlatformError extends FunkError {}

/** Whether the proxy has responded to a job that its attempt cannot continue. The proxy logs the reason if it is a failure. */
export const isStopped = (error: unknown): boolean => error instanceof PlatformError && error.status === 409;

/** Whether the work was cancelled, or has moved. That is no failure of its span. */
export const isInterrupted = (error: unknown): boolean => error instanceof PlatformError && [409, 410].includes(error.status);

/** The error of a call's handler, as its caller gets it. It is never retried. */
export class CalleeError extends FunkError {
  override readonly isHandled = true;

  constructor(
    status: number,
    message: string,
    readonly isJson = false,
  ) {
    super(status, message);
  }
}

/** Whether a client may get its status and its message. That of an unexpected exception, with 500, is not for clients. */
export const isForClient = ({ status }: FunkError) => status >= 400 && status < 600 && status !== 500;

export const contentTypeOf = (error: FunkError) => (error instanceof CalleeError && error.isJson ? 'application/json' : 'text/plain; charset=utf-8');
