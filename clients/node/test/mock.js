// A scripted proxy that records the calls that it receives.

import { once } from "node:events";
import http from "node:http";

// The validity outlasts a stall of the host. A short TTL still makes renewals frequent.
const LEASE = { lockId: "rl1_secret", fencingToken: "7", validity: "60s", servedFor: "0s" };

/** The responses of a healthy proxy. */
export const DEFAULT_HANDLERS = {
  Acquire: () => ({ granted: LEASE }),
  Renew: () => ({ renewed: { validity: "60s" } }),
  RenewBatch: ({ renewals }) => ({ results: renewals.map(() => DEFAULT_HANDLERS.Renew()) }),
  Release: () => ({ outcome: "RELEASE_OUTCOME_RELEASED" }),
  Get: () => ({ free: {} }),
  Check: () => ({ status: "SERVING" }),
};

/** A response that never arrives. */
export const HANG = new Promise(() => {});

export const granted = (more) => ({ granted: { ...LEASE, ...more } });
export const refused = (status, code, message = code, details = []) => ({ http: status, json: { code, message, details } });
/** Returns the response that rejects one field of a request. */
export const invalidField = (field, problem = "the field is unknown") =>
  refused(400, "invalid_argument", `${field}: ${problem}`, [{ type: "google.rpc.BadRequest", debug: { fieldViolations: [{ field }] } }]);

const STATUS_CODES = { invalid_argument: 3, deadline_exceeded: 4, permission_denied: 7, resource_exhausted: 8, failed_precondition: 9, unavailable: 14 };

/**
 * Returns the response to a `CallBatch` request. `run` takes the method and message of one call and
 * returns its response. Tests that count calls are thus independent of how calls are batched.
 */
export async function runCallBatch({ calls }, run) {
  const results = calls.map(async (call) => {
    const [[kind, message]] = Object.entries(call);
    const response = await run(kind === "acquire" ? "Acquire" : "Release", message);
    if (response.contended && parseFloat(message.wait) > 0) return { mustQueue: {} };
    if (!response.http) return { [kind]: response };
    const { code, message: text, details } = response.json;
    return { failed: { code: STATUS_CODES[code], message: text, field: details[0]?.debug.fieldViolations[0].field } };
  });
  return { results: await Promise.all(results) };
}

export class Mock {
  /** The received calls. Each call in a `CallBatch` follows that request as an entry of its own. */
  calls = [];
  handlers;
  server;
  port;
  url;

  /**
   * @param handlers functions by method name. Each receives the message and the call, and returns a
   *   JSON message, `{http, json}` or `{http, text, type}`, each with optional `headers`.
   */
  static async start(handlers = {}, server = http.createServer(), { host = "127.0.0.1", port = 0 } = {}) {
    const mock = new Mock();
    const CallBatch = (batch, call) => runCallBatch(batch, (method, message) => mock.#run({ ...call, method, message }));
    mock.handlers = { ...DEFAULT_HANDLERS, CallBatch, ...handlers };
    mock.server = server.on("request", (request, response) => mock.#serve(request, response));
    // Keep responding after a half-close, like a proxy that has not noticed it yet.
    mock.server.httpAllowHalfOpen = true;
    mock.server.listen(port, host);
    await once(mock.server, "listening");
    mock.port = mock.server.address().port;
    mock.url = `http://${host}:${mock.port}`;
    return mock;
  }

  async #serve(request, response) {
    const at = performance.now();
    let body = "";
    request.setEncoding("utf8");
    for await (const chunk of request) body += chunk;
    const method = request.url.split("/").at(-1);
    const { socket, headers } = request;
    const result = await this.#run({ method, path: request.url, at, message: JSON.parse(body), headers, socket });
    const { http: status = 200, json = result, text = JSON.stringify(json), type = "application/json" } = result;
    response.writeHead(status, { "content-type": type, ...result.headers }).end(text);
  }

  #run(call) {
    this.calls.push(call);
    return this.handlers[call.method](call.message, call);
  }

  callsTo(method) {
    return this.calls.filter((call) => call.method === method);
  }

  /** Counts the distinct values of a field, which ignores retries after a timeout on a busy host. */
  countDistinct(method, field) {
    return new Set(this.callsTo(method).map(({ message }) => message[field])).size;
  }

  stop() {
    this.server.closeAllConnections();
    this.server.close();
  }
}
