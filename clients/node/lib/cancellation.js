// Cancels one operation on the worker thread. Creating an `AbortSignal` and listening to it is too
// slow to do for every acquire.

export class Cancellation {
  /** @type {AbortController | undefined} */
  #controller;
  isCancelled = false;
  /**
   * The function that fails the operation's current request, if it has one.
   * @type {((error: Error) => void) | undefined}
   */
  onCancel;

  /** An equivalent signal for Node's APIs, which is created on first use. */
  get signal() {
    return (this.#controller ??= new AbortController()).signal;
  }

  cancel() {
    this.isCancelled = true;
    (this.#controller ??= new AbortController()).abort();
    this.onCancel?.(this.signal.reason);
  }

  throwIfCancelled() {
    if (this.isCancelled) throw this.signal.reason;
  }
}
