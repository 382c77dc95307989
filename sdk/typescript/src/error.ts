/** A failure with an HTTP status. Network errors keep their own types. */
export class FunkError extends Error {
  override readonly name = 'FunkError';

  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message.trim() || `status ${status}`);
  }
}
