// Decodes the responses of the JSON API and converts its durations.

import { Invalid, NotAllowed, Unavailable, sanitize } from "./errors.js";

/** @import { IncomingHttpHeaders, IncomingMessage } from "node:http" */
/** @import { Message } from "./types.js" */

/** @typedef {{ status?: number, headers: IncomingHttpHeaders, text: string }} HttpResponse */

/**
 * Facts about a failed call that determine how it is retried. Callers of the client never see them.
 * @typedef {object} FailureDetails
 * @property {boolean} [isResponse] whether a proxy sent the error, so that nothing was granted
 * @property {boolean} [isStaleConnection] whether the peer had closed a reused connection
 * @property {string} [field] the request field that the proxy rejected
 * @property {number} [retryAfter] the suggested retry delay, in milliseconds
 */

const MAX_RESPONSE_BYTES = 4 << 20;

/**
 * Error codes that every proxy would return again, so they are not retried.
 * @type {Record<string, new (message: string) => Error>}
 */
const FINAL_ERRORS = {
  invalid_argument: Invalid, failed_precondition: Invalid, unauthenticated: NotAllowed, permission_denied: NotAllowed,
};

/** @type {WeakMap<object, FailureDetails>} */
const failures = new WeakMap();

/** @type {(error: any) => FailureDetails} */
export const failureDetails = (error) => failures.get(error) ?? {};

/** @type {(error: Error, details: FailureDetails) => Error} */
export function withFailureDetails(error, details) {
  failures.set(error, details);
  return error;
}

/** Converts a protobuf JSON duration such as "1.5s" to milliseconds. A missing value is 0. */
export function parseDuration(duration = "0s") {
  const match = /^(\d+(?:\.\d+)?)s$/.exec(duration);
  if (!match) throw new Unavailable("the response contains an invalid duration; check that the address is a redlockd proxy");
  return Number(match[1]) * 1000;
}

/** @param {number} ms */
export const formatDuration = (ms) => `${(ms / 1000).toFixed(3)}s`;

/** @type {(response: IncomingMessage) => Promise<HttpResponse>} */
export function readResponse(response) {
  // Events cost much less than the stream's async iterator.
  return new Promise((resolve, reject) => {
    /** @type {Buffer[]} */
    const chunks = [];
    let size = 0;
    response.on("data", (chunk) => {
      size += chunk.length;
      if (size <= MAX_RESPONSE_BYTES) return void chunks.push(chunk);
      reject(new Error("the response is larger than 4 MiB; check that the address is a redlockd proxy"));
      response.destroy();
    });
    response.on("error", reject);
    response.on("end", () => resolve({ status: response.statusCode, headers: response.headers, text: Buffer.concat(chunks).toString() }));
  });
}

/** @type {(text: string) => Message | undefined} */
function parseObject(text) {
  try {
    const value = JSON.parse(text);
    return value instanceof Object && !Array.isArray(value) ? value : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Returns the JSON message of a response, or throws the error that it represents. Any of the
 * request's `secrets` that the server echoes are redacted from the error.
 * @type {(response: HttpResponse, secrets: string[]) => Message}
 */
export function decodeResponse({ status, headers, text }, secrets) {
  const body = parseObject(text);
  if (status === 200 && body) return body;
  if (typeof body?.code !== "string") {
    const kind = sanitize(headers["content-type"] ?? "no content type");
    throw new Unavailable(`not a redlockd response (HTTP ${status}, ${kind}); check the address and any load balancer`);
  }
  const redacted = secrets.reduce((text, secret) => text.replaceAll(secret, "***"), String(body.message ?? body.code));
  const error = new (FINAL_ERRORS[body.code] ?? Unavailable)(redacted.split("\n").map(sanitize).join("; "));
  /** @type {Message[]} */
  const details = Array.isArray(body.details) ? body.details : [];
  const detail = (/** @type {string} */ type) => details.find((detail) => detail?.type === `google.rpc.${type}`)?.debug;
  const delay = detail("RetryInfo")?.retryDelay;
  const field = detail("BadRequest")?.fieldViolations?.[0]?.field;
  throw withFailureDetails(error, { isResponse: true, field, retryAfter: delay ? parseDuration(delay) : undefined });
}
