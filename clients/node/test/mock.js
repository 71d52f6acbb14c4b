// A scripted proxy that records the calls that it receives.

import { once } from "node:events";
import http from "node:http";

const LEASE = { lockId: "rl1_secret", fencingToken: "7", validity: "2s", servedFor: "0s" };

/** The responses of a healthy proxy. */
export const DEFAULT_HANDLERS = {
  Acquire: () => ({ granted: LEASE }),
  Renew: () => ({ renewed: { validity: "2s" } }),
  RenewBatch: ({ renewals }) => ({ results: renewals.map(({ ttl }) => ({ renewed: { validity: ttl } })) }),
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

export class Mock {
  calls = [];
  handlers;
  server;
  port;
  url;

  /**
   * @param handlers functions by method name. Each receives the message and the call, and returns a
   *   JSON message, `{http, json}` or `{http, text, type}`.
   */
  static async start(handlers = {}, server = http.createServer()) {
    const mock = new Mock();
    mock.handlers = { ...DEFAULT_HANDLERS, ...handlers };
    mock.server = server.on("request", (request, response) => mock.#serve(request, response));
    // Keep responding after a half-close, like a proxy that has not noticed it yet.
    mock.server.httpAllowHalfOpen = true;
    mock.server.listen(0, "127.0.0.1");
    await once(mock.server, "listening");
    mock.port = mock.server.address().port;
    mock.url = `http://127.0.0.1:${mock.port}`;
    return mock;
  }

  async #serve(request, response) {
    const at = performance.now();
    let body = "";
    for await (const chunk of request) body += chunk;
    const method = request.url.split("/").at(-1);
    const { socket, headers } = request;
    const call = { method, path: request.url, at, message: JSON.parse(body), headers, socket };
    this.calls.push(call);
    const result = await this.handlers[method](call.message, call);
    const { http: status = 200, json = result, text = JSON.stringify(json), type = "application/json" } = result;
    response.writeHead(status, { "content-type": type }).end(text);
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
