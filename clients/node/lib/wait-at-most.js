// Limits the wait for a call without cancelling it.

/**
 * Resolves to the result of `promise`, or to "overdue" after `timeout` milliseconds.
 * @type {<T>(promise: Promise<T>, timeout: number) => Promise<T | "overdue">}
 */
export function waitAtMost(promise, timeout) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => resolve("overdue"), timeout);
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
