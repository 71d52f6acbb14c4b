// Warnings about problems that a program's error handling is likely to hide.

/** The limit on the kinds, which can contain lock names. */
const MAX_KINDS = 32;

/** @type {Set<string>} */
const kinds = new Set();

/**
 * Emits a process warning, unless an earlier one differed only in its numbers.
 * @param {string} message
 */
export function warnOnce(message) {
  const kind = message.replace(/\d[\d.]*\w* ?/g, "");
  if (kinds.has(kind) || kinds.size === MAX_KINDS) return;
  kinds.add(kind);
  process.emitWarning(message, "RedlockdWarning");
}
