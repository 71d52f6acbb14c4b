// Secret random IDs. They come from a pool, because each call to the generator is slow.

import { randomFillSync } from "node:crypto";

const ID_BYTES = 16;

const pool = Buffer.alloc(256 * ID_BYTES);
let offset = pool.length;

/** @param {"base64" | "hex"} encoding */
export function randomId(encoding) {
  if (offset === pool.length) {
    randomFillSync(pool);
    offset = 0;
  }
  return pool.toString(encoding, offset, offset += ID_BYTES);
}
