// Maps Redis keys to lock names. The mapping is shared with the Python client, and must never change.

import { isUtf8 } from "node:buffer";
import crypto from "node:crypto";

const MAX_KEY_BYTES = 400;
const HASH_PREFIX = "sha256:";
const PRINTABLE_ASCII = /^[ -~]*$/;

/**
 * Returns a hexadecimal hash.
 * @param {string | Buffer} data
 */
export const sha256 = (data) => crypto.hash("sha256", data);

/** @param {unknown} key a key in any form that ioredis accepts */
const toBytes = (key) => (Buffer.isBuffer(key) ? key : Buffer.from(String(key ?? "")));

/**
 * Returns the function that gives the lock name of a resource.
 * @param {string} namespace
 * @param {Iterable<{ isCluster?: boolean, options?: { db?: number, keyPrefix?: string } }>} clients
 */
export function nameMapping(namespace, clients) {
  // Sort them, because workers can list the same servers in different orders.
  const [{ db, prefix }] = [...clients]
    .map(({ isCluster, options }) => ({ db: isCluster ? 0 : Number(options?.db ?? 0), prefix: toBytes(options?.keyPrefix) }))
    .sort((one, other) => one.db - other.db || one.prefix.compare(other.prefix));

  const start = `${namespace}/${db}/`;
  const prefixText = prefix.toString();

  return (/** @type {unknown} */ resource) => {
    // Most keys need no conversion to bytes, which is slow.
    const isAscii = typeof resource === "string" && PRINTABLE_ASCII.test(prefixText + resource);
    const key = isAscii ? prefixText + resource : Buffer.concat([prefix, toBytes(resource)]);
    const text = key.toString();
    const isPrintable = typeof key === "string" || (isUtf8(key) && !/\p{Cc}/u.test(text));
    const isPlain = key.length <= MAX_KEY_BYTES && isPrintable && !text.startsWith(HASH_PREFIX);
    return start + (isPlain ? text : HASH_PREFIX + sha256(key));
  };
}
