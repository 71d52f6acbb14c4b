// Parses proxy addresses: `http://host:port`, `https://host:port`, `unix:/path` or `host:port`.

import { Invalid, sanitize } from "./errors.js";

/**
 * The socket address and protocol of a proxy.
 * @typedef {object} Route
 * @property {{ path: string } | { host: string, port: number }} target the socket address
 * @property {string} authority the value of the `host` header
 * @property {boolean} isEncrypted
 */

const UNIX = "unix:";

/** @param {URL} url */
function problem(url) {
  if (!["http:", "https:"].includes(url.protocol)) return "the scheme must be http, https or unix";
  if (url.username || url.password) return "a proxy address must not contain a user name or password";
  if (url.pathname !== "/" || url.search || url.hash) return "a proxy address must not contain a path, query or fragment";
}

/**
 * Returns the canonical form of an address, or throws `Invalid`.
 * @param {string} text
 */
export function address(text) {
  const trimmed = text.trim();
  if (trimmed.startsWith(UNIX)) {
    const path = trimmed.slice(UNIX.length).replace(/^\/\/(?=\/)/, "");
    if (path.startsWith("/")) return UNIX + path;
    throw new Invalid(`${sanitize(trimmed)}: the socket path must be absolute`);
  }
  const full = trimmed.includes("://") ? trimmed : `http://${trimmed}`;
  const reason = URL.canParse(full) ? problem(new URL(full)) : "not a valid URL";
  if (!reason) return new URL(full).origin;
  // Redact any password in the address.
  throw new Invalid(`${sanitize(trimmed.replace(/\/\/.*@/s, "//***@"))}: ${reason}; expected a URL such as http://127.0.0.1:50051`);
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
