// Reads the files with a client's credentials. Nothing is cached, so that the files can be rotated.

import fs from "node:fs";
import tls from "node:tls";

import { Invalid, sanitize } from "./errors.js";

/** @import { Credentials } from "./types.js" */

const MAX_TOKEN_LENGTH = 16 << 10;

/** @param {string} file */
export function readToken(file) {
  const token = fs.readFileSync(file, "utf8").replace(/^\ufeff/, "").trim();
  if (token.length <= MAX_TOKEN_LENGTH && /^[!-~]+$/.test(token)) return token;
  throw new Error(`${file}: expected one token of printable ASCII without spaces`);
}

/** @param {Credentials} credentials */
export function readTlsFiles({ caFile, certFile, keyFile }) {
  const [ca, cert, key] = [caFile, certFile, keyFile].map((file) => (file ? fs.readFileSync(file) : undefined));
  // Node would accept such a file and then trust no proxy.
  if (ca && !ca.includes("CERTIFICATE-----")) throw new Error(`${caFile}: expected a certificate in PEM format`);
  return { ca, cert, key };
}

/**
 * Throws `Invalid` if a file that the client needs is unreadable or malformed.
 * @type {(credentials: Credentials, usesTls: boolean) => void}
 */
export function checkCredentials({ caFile, certFile, keyFile, tokenFile }, usesTls) {
  if (tokenFile) check("tokenFile", () => readToken(tokenFile));
  if (usesTls && caFile) check("caFile", () => readTlsFiles({ caFile }));
  if (usesTls && certFile) check("certFile and keyFile", () => tls.createSecureContext(readTlsFiles({ certFile, keyFile })));
}

/** @type {(option: string, load: () => unknown) => void} */
function check(option, load) {
  try {
    load();
  } catch (error) {
    throw new Invalid(`cannot load ${option}: ${sanitize(/** @type {Error} */ (error).message)}; check the path and the contents`);
  }
}
