// Creates and serializes errors. Errors are serialized explicitly between threads, because a
// structured clone would lose their class.

import { Contended, Invalid, Lost, NotAllowed, RedlockdError, Unavailable } from "./error-classes.cjs";

export { Contended, Invalid, Lost, NotAllowed, RedlockdError, Unavailable };

/** @typedef {{ kind: string, message: string, fields: object }} SerializedError */

/** @type {Record<string, new (message: string) => Error>} */
const ERROR_CLASSES = { Contended, Lost, Unavailable, NotAllowed, Invalid };

/** @type {(error: Error) => SerializedError} */
export const serializeError = (error) => ({ kind: error.name, message: error.message, fields: { ...error } });

/** @type {(error: SerializedError) => Error} */
export const deserializeError = ({ kind, message, fields }) => Object.assign(new (ERROR_CLASSES[kind] ?? Error)(message), fields);

/**
 * Escapes control and invisible characters, so that untrusted text is safe to print or log.
 * @param {unknown} text
 */
export const sanitize = (text) =>
  String(text).replace(/[\p{C}\p{Zl}\p{Zp}]/gu, (character) => `\\u{${character.codePointAt(0)?.toString(16)}}`);

/** Returns the error for a call that was still pending when its client was closed. */
export const closedError = () => new Unavailable("the client was closed");

/**
 * Returns the error for a held lock. `holdLeft` is null unless a minimum hold blocks the lock.
 * @param {{ name: string, owner: string, retryAfter: number, reason: string, holdLeft: number | null }} holder
 */
export function contendedError({ name, retryAfter, holdLeft, ...labels }) {
  const [owner, reason] = [sanitize(labels.owner), sanitize(labels.reason)];
  const until = holdLeft === null ? "" : ` until ${new Date(Date.now() + holdLeft).toISOString()}`;
  const message = `${sanitize(name)} is held by ${owner || "an unnamed client"}${until}${reason && `: ${reason}`}`;
  return Object.assign(new Contended(message), { lockName: name, owner, retryAfter, reason, holdLeft });
}

/** @type {(subject: string, reason: string, validFor: number) => Error} */
export const lostError = (subject, reason, validFor) =>
  Object.assign(new Lost(`the lease of ${sanitize(subject)} is lost: ${reason}`), { validFor });

/** Returns the error for `attach` with a lease that has ended. */
export const notAttachedError = () => lostError("the given lock ID", "it expired, or was released or revoked", 0);

/**
 * Returns the error for work whose release found that the lease had ended.
 * @param {string} name
 */
export const goneAtReleaseError = (name) => lostError(name, "it had ended before its release", 0);
