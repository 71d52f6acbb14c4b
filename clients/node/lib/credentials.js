// Reads the files with a client's credentials. Every use reads them, so that they can be rotated.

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

/**
 * The latest TLS context of each client, with the file contents from which it was made. Parsing a CA
 * bundle for each connection of a backlog would block the renewals for many seconds.
 * @type {WeakMap<Credentials, { contents: (string | undefined)[], context: tls.SecureContext }>}
 */
const contexts = new WeakMap();

/**
 * Returns the TLS context for the current contents of the files.
 * @param {Credentials} credentials
 */
export function tlsContext(credentials) {
  const { caFile, certFile, keyFile } = credentials;
  const contents = [caFile, certFile, keyFile].map((file) => (file ? fs.readFileSync(file, "utf8") : undefined));
  const latest = contexts.get(credentials);
  if (latest?.contents.every((text, index) => text === contents[index])) return latest.context;
  const [ca, cert, key] = contents;
  // Node would accept such a file, and then trust no proxy or send no certificate.
  for (const [index, file] of [caFile, certFile, keyFile].entries()) {
    if (file && !contents[index]?.includes("-----BEGIN ")) throw new Error(`${file}: expected a file in PEM format`);
  }
  const context = tls.createSecureContext({ ca, cert, key });
  contexts.set(credentials, { contents, context });
  return context;
}

/**
 * Throws `Invalid` if a file that the client needs is unreadable or malformed.
 * @type {(credentials: Credentials, usesTls: boolean) => void}
 */
export function checkCredentials({ caFile, certFile, keyFile, tokenFile }, usesTls) {
  if (tokenFile) check("tokenFile", () => readToken(tokenFile));
  if (usesTls && caFile) check("caFile", () => tlsContext({ caFile }));
  if (usesTls && certFile) check("certFile and keyFile", () => tlsContext({ certFile, keyFile }));
}

/** @type {(option: string, load: () => unknown) => void} */
function check(option, load) {
  try {
    load();
  } catch (error) {
    throw new Invalid(`cannot load ${option}: ${sanitize(/** @type {Error} */ (error).message)}; check the path and the contents`);
  }
}
