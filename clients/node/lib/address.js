// Parses proxy addresses: `http://host:port`, `https://host:port`, `unix:/path` or `host:port`.

import { Invalid, sanitize } from "./errors.js";

/** @import { Credentials } from "./types.js" */

/**
 * The socket address and protocol of a proxy.
 * @typedef {object} Route
 * @property {{ path: string } | { host: string, port: number }} target the socket address
 * @property {string} authority the value of the `host` header
 * @property {boolean} isEncrypted
 */

const UNIX = "unix:";
/** The loopback hosts, in the canonical form of `URL.hostname`. */
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])$/;

/** @param {URL} url */
function problem(url) {
  if (!["http:", "https:"].includes(url.protocol)) return "the scheme must be http, https or unix";
  if (url.username || url.password) return "a proxy address must not contain a user name or password";
  if (url.pathname !== "/" || url.search || url.hash) return "a proxy address must not contain a path, query or fragment";
}

/**
 * Returns the canonical form of an address, or throws `Invalid`. An address without a scheme uses TLS
 * if there is a TLS file, and never sends a bearer token to another host in plaintext.
 * @type {(text: string, credentials: Credentials) => string}
 */
export function address(text, { caFile, certFile, tokenFile }) {
  const trimmed = text.trim();
  if (trimmed.startsWith(UNIX)) {
    const path = trimmed.slice(UNIX.length).replace(/^\/\/(?=\/)/, "");
    if (path.startsWith("/")) return UNIX + path;
    throw new Invalid(`${sanitize(trimmed)}: the socket path must be absolute`);
  }
  const isBare = !trimmed.includes("://");
  const full = isBare ? `${caFile || certFile ? "https" : "http"}://${trimmed}` : trimmed;
  const reason = URL.canParse(full) ? problem(new URL(full)) : "not a valid URL";
  if (reason) {
    const redacted = trimmed.replace(/^([a-z]+:\/\/)?.*@/is, "$1***@");
    throw new Invalid(`${sanitize(redacted)}: ${reason}; expected a URL such as http://127.0.0.1:50051`);
  }

  const { origin, protocol, hostname } = new URL(full);
  if (isBare && tokenFile && protocol === "http:" && !LOOPBACK.test(hostname)) {
    const shown = sanitize(trimmed);
    throw new Invalid(`${shown}: the token would be sent unencrypted; write https://${shown}, or http://${shown} if the network encrypts it`);
  }
  return origin;
}

/**
 * Returns the route to a canonical address.
 * @type {(address: string) => Route}
 */
export function route(address) {
  if (address.startsWith(UNIX)) return { target: { path: address.slice(UNIX.length) }, authority: "localhost", isEncrypted: false };
  const { protocol, host, hostname, port } = new URL(address);
  const isEncrypted = protocol === "https:";
  const target = { host: hostname.replace(/^\[|\]$/g, ""), port: Number(port || (isEncrypted ? 443 : 80)) };
  return { target, authority: host, isEncrypted };
}
