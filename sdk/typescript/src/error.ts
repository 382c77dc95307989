/** A failure with an HTTP status. Network errors keep their own types. */
export class FunkError extends Error {
  override readonly name = 'FunkError';

  constructor(
    /** The HTTP status. */
    readonly status: number,
    message: string,
  ) {
    super(message.trim() || `status ${status}`);
  }
}

/** A failure of the proxy or the SDK. Whatever its status, it is no handler's decision to reject a message. */
export class PlatformError extends FunkError {}

/** The error of a call's handler, as its caller gets it. It is never retried. */
export class CalleeError extends FunkError {
  /** Hono responds with this if nothing catches the error. Express and Fastify read `status`. */
  getResponse(): Response {
    // The message of an unexpected exception is not for clients.
    return new Response(this.status === 500 ? 'Internal Server Error' : this.message, { status: this.status });
  }
}
