// One HTTP/1.1 connection over TCP, TLS or a Unix socket. It carries one request at a time.

import net from "node:net";
import { clearTimeout, setTimeout } from "node:timers";
import tls from "node:tls";

import { tlsContext } from "./credentials.js";
import { ResponseParser } from "./http-parser.js";
import { sharedLookup } from "./lookup.js";
import { withFailureDetails } from "./response.js";

/** @import { Route } from "./address.js" */
/** @import { HttpResponse } from "./http-parser.js" */
/** @import { Credentials } from "./types.js" */

/**
 * A callback that receives the outcome of a request. It is called once, and never synchronously.
 * @typedef {(outcome: HttpResponse | Error) => void} OnOutcome
 */

/**
 * One request in flight.
 * @typedef {object} Exchange
 * @property {boolean} isSent whether the request may have reached the proxy
 * @property {boolean} [isReplacement] whether it tries a new connection in place of a suspect one
 * @property {(readFor: number) => void} close ends the request, but keeps reading for `readFor` ms
 */

/** The idle time after which TCP keepalive probes start, in milliseconds. */
const TCP_KEEPALIVE_DELAY = 1_000;
/** The error codes with which a socket reports that the peer has closed it. */
const CLOSED_CODES = ["ECONNRESET", "EPIPE"];
/** The status with which some load balancers close an idle connection. */
const REQUEST_TIMEOUT_STATUS = 408;
/** The buffer into which all connections read. Each read is copied before the next one starts. */
const readBuffer = Buffer.allocUnsafeSlow(64 << 10);

/**
 * Opens a socket. Every TLS connection reads the TLS files, so that certificates can be rotated.
 * Sessions are not resumed, because that would keep using the old certificate.
 * @type {(route: Route, credentials: Credentials, onread: net.OnReadOpts) => net.Socket}
 */
function connect({ target, isEncrypted }, credentials, onread) {
  const options = { ...target, onread, lookup: sharedLookup };
  if (!isEncrypted) return net.connect(options);
  // The server name extension does not allow an IP address.
  const servername = credentials.serverName || ("host" in target && !net.isIP(target.host) ? target.host : undefined);
  return tls.connect({ ...options, secureContext: tlsContext(credentials), servername });
}

/**
 * Returns the error for a certificate with the wrong name, which Bun 1.3 accepts.
 * @type {(socket: net.Socket, route: Route, credentials: Credentials) => Error | undefined}
 */
function nameMismatch(socket, { target, isEncrypted }, { serverName }) {
  if (!process.versions.bun || !isEncrypted || !("host" in target)) return undefined;
  return tls.checkServerIdentity(serverName || target.host, /** @type {tls.TLSSocket} */ (socket).getPeerCertificate());
}

/** Returns the error for a connection that ended before its response did. */
const closedEarlyError = () => Object.assign(new Error("the connection was closed before the response was complete"), { code: "ECONNRESET" });

export class HttpConnection {
  openedAt = performance.now();
  #socket;
  #onIdle;
  #isConnected = false;
  #isReused = false;
  /** @type {{ exchange: Exchange, encode: () => string, parser: ResponseParser, onOutcome: OnOutcome } | undefined} */
  #current;
  /**
   * The timer that destroys a half-closed connection.
   * @type {NodeJS.Timeout | undefined}
   */
  #closeTimer;

  /**
   * Starts to connect. Throws if a TLS file is unreadable or invalid.
   * @param {Route} route
   * @param {Credentials} credentials
   * @param {(connection: HttpConnection) => void} onIdle called when the connection can be reused
   */
  constructor(route, credentials, onIdle) {
    this.#onIdle = onIdle;
    // Bun passes a buffer of its own.
    const callback = (/** @type {number} */ size, /** @type {Uint8Array} */ buffer) => {
      this.#receive(/** @type {Buffer} */ (buffer).toString("latin1", 0, size));
      return true;
    };
    this.#socket = connect(route, credentials, { buffer: readBuffer, callback });
    this.#socket.setNoDelay(true).setKeepAlive(true, TCP_KEEPALIVE_DELAY).unref();
    // Write only after the handshake, so that an unverified peer never receives a request.
    this.#socket.once(route.isEncrypted ? "secureConnect" : "connect", () => {
      const error = nameMismatch(this.#socket, route, credentials);
      if (error) return this.#finish(error, false);
      this.#isConnected = true;
      this.#write();
    });
    this.#socket.on("end", () => this.#finish(this.#current?.parser.end() ?? closedEarlyError(), false));
    this.#socket.on("error", (error) => this.#finish(error, false));
    this.#socket.on("close", () => this.#current && this.#finish(closedEarlyError(), false));
  }

  get isOpen() { return !this.#socket.destroyed; }

  get hasConnected() { return this.#isConnected; }

  /** Whether the connection has completed a request. */
  get isReused() { return this.#isReused; }

  /**
   * Sends the request that `encode` returns in one write, as soon as the connection is established.
   * @type {(encode: () => string, onOutcome: OnOutcome) => Exchange}
   */
  send(encode, onOutcome) {
    /** @type {Exchange} */
    const exchange = { isSent: false, close: (readFor) => this.#halfClose(exchange, readFor) };
    this.#current = { exchange, encode, parser: new ResponseParser(), onOutcome };
    if (this.#isConnected) this.#write();
    return exchange;
  }

  destroy() {
    this.#socket.destroy();
  }

  #write() {
    if (!this.#current) return;
    this.#current.exchange.isSent = true;
    this.#socket.write(this.#current.encode());
  }

  /** @type {(exchange: Exchange, readFor: number) => void} */
  #halfClose(exchange, readFor) {
    // After the response, the connection may already belong to another request.
    if (this.#current?.exchange !== exchange || this.#closeTimer) return;
    if (!exchange.isSent) return this.destroy();
    // Keep reading, so that a grant in transit is still received and can be released.
    this.#socket.end();
    this.#closeTimer = setTimeout(() => this.destroy(), readFor).unref();
  }

  /** @param {string} bytes */
  #receive(bytes) {
    // Bytes on an idle connection would be mistaken for the response to the next request.
    if (!this.#current) return this.destroy();
    const { parser } = this.#current;
    let outcome;
    try {
      outcome = parser.push(bytes);
    } catch (error) {
      return this.#finish(/** @type {Error} */ (error), false);
    }
    if (outcome?.status === REQUEST_TIMEOUT_STATUS && this.#isReused) {
      this.#finish(withFailureDetails(new Error("the idle connection timed out"), { isStaleConnection: true }), false);
    } else if (outcome) {
      // A server can respond before it has read the whole request.
      this.#finish(outcome, parser.isReusable && !this.#closeTimer && this.#socket.writableLength === 0);
    }
  }

  /** @type {(outcome: HttpResponse | NodeJS.ErrnoException, isReusable: boolean) => void} */
  #finish(outcome, isReusable) {
    const current = this.#current;
    this.#current = undefined;
    if (outcome instanceof Error && CLOSED_CODES.includes(outcome.code ?? "")) {
      withFailureDetails(outcome, { isStaleConnection: this.#isReused && current?.parser.bytesReceived === 0 });
    }
    if (isReusable) {
      this.#isReused = true;
      this.#onIdle(this);
    } else {
      clearTimeout(this.#closeTimer);
      this.destroy();
    }
    current?.onOutcome(outcome);
  }
}
