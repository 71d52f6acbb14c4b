// The public error classes. This file is CommonJS so that `import` and `require` load the same
// classes, and `instanceof` works in a program that uses both.

/** The base class of the errors below. */
class RedlockdError extends Error {}
exports.RedlockdError = RedlockdError;

/** Another client still held the lock when the wait ended. */
exports.Contended = class Contended extends RedlockdError {
  get name() { return "Contended"; }
};

/** The lease ended before the work finished. */
exports.Lost = class Lost extends RedlockdError {
  get name() { return "Lost"; }
};

/** No proxy, or no quorum of nodes, responded in time. */
exports.Unavailable = class Unavailable extends RedlockdError {
  get name() { return "Unavailable"; }
};

/** The proxy could not authenticate the client, or the client lacks a permission. */
exports.NotAllowed = class NotAllowed extends RedlockdError {
  get name() { return "NotAllowed"; }
};

/** An argument or setting is invalid. */
exports.Invalid = class Invalid extends RedlockdError {
  get name() { return "Invalid"; }
};
