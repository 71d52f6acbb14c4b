// Applies Node's permission model to the worker thread. A worker with flags of its own does not
// inherit the program's permissions, and would have no restrictions.

import { Invalid, sanitize } from "./errors.js";
import { RANDOM_DEVICE } from "./random.js";

/** @import { Credentials } from "./types.js" */

/** Returns whether Node denies access. In an audit, `has` also returns false, but nothing is denied. */
function isEnforced() {
  const flags = [...process.execArgv, process.env.NODE_OPTIONS].join(" ");
  return Boolean(process.permission) && !/--permission[-_]audit\b/.test(flags);
}

/**
 * Returns the flags that restrict a worker to the network and its files, or none if the program is
 * unrestricted. Throws `Invalid` if the program lacks a permission that the client needs.
 * @type {(settings: { servers: string[], credentials: Credentials }) => string[]}
 */
export function workerPermissionFlags({ servers, credentials: { caFile, certFile, keyFile, tokenFile } }) {
  if (!isEnforced()) return [];
  const { permission } = process;
  const usesTls = servers.some((address) => address.startsWith("https:"));
  const files = [...new Set([...usesTls ? [caFile, certFile, keyFile] : [], tokenFile])].filter(Boolean);
  /** @param {string | undefined} file */
  const readFlag = (file) => `--allow-fs-read=${file}`;

  const missing = [
    ...["worker", "net"].filter((scope) => !permission.has(scope)).map((scope) => `--allow-${scope}`),
    ...files.filter((file) => !permission.has("fs.read", file)).map(readFlag),
  ];
  if (missing.length > 0) {
    throw new Invalid(`Node's permission model denies access that the client needs; start Node with ${sanitize(missing.join(" "))}`);
  }

  if (permission.has("fs.read", RANDOM_DEVICE)) files.push(RANDOM_DEVICE);
  // The main thread has already printed the warning about `--allow-net`.
  return ["--permission", "--allow-net", "--disable-warning=ExperimentalWarning", ...files.map(readFlag)];
}
