// Secret random IDs, each read from the operating system. `node:crypto` has its own generator, which
// repeats its output in the clones of a virtual machine. Two callers with one request ID would take
// over each other's lease.

import { randomFillSync } from "node:crypto";
import { openSync, readSync } from "node:fs";

export const RANDOM_DEVICE = "/dev/urandom";
const ID_BYTES = 16;

const id = Buffer.alloc(ID_BYTES);
/**
 * The descriptor of the random device, once it is open.
 * @type {number | undefined}
 */
let device;

/** Fills `id` from the random device. Returns false on Windows, or if a sandbox hides the device. */
function readDevice() {
  if (process.platform === "win32") return false;
  try {
    device ??= openSync(RANDOM_DEVICE, "r");
    return readSync(device, id, 0, ID_BYTES, null) === ID_BYTES;
  } catch {
    return false;
  }
}

/** @param {"base64" | "hex"} encoding */
export function randomId(encoding) {
  if (!readDevice()) randomFillSync(id);
  return id.toString(encoding);
}
