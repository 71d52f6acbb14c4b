// The HTTP response parser, with seeded random responses and fragmentation.

import assert from "node:assert/strict";
import { test } from "node:test";

import { MAX_HEAD_BYTES, MAX_RESPONSE_BYTES, ResponseParser } from "../lib/http-parser.js";
import { seededRandom } from "./random.js";

/** @typedef {(limit: number) => number} Random */

const OK = "HTTP/1.1 200 OK\r\n";
const CHUNKED = `${OK}transfer-encoding: chunked\r\n\r\n`;
const BODY_PARTS = ["{}", "a", "\r\n", "\r\n\r\n", "0\r\n\r\n", "é", "鍵", "🔒", OK, "x".repeat(40)];

/** @type {<T>(random: Random, choices: T[]) => T} */
const pick = (random, choices) => choices[random(choices.length)];

/** @type {(random: Random, bytes: string) => string[]} */
function fragment(random, bytes) {
  const [pieces, maxSize] = [[], pick(random, [1, 3, 20, 1_000])];
  for (let start = 0; start < bytes.length;) pieces.push(bytes.slice(start, start += 1 + random(maxSize)));
  return pieces;
}

/** @param {Random} random */
function randomResponse(random) {
  const text = Array.from({ length: random(12) }, () => pick(random, BODY_PARTS)).join("");
  const bytes = Buffer.from(text).toString("latin1");
  const [framing, status, isClosing] = [pick(random, ["length", "chunked", "close"]), pick(random, [200, 404, 503]), random(4) === 0];
  const header = (name, value) => `${random(2) ? name : name.toUpperCase()}:${pick(random, ["", " ", "\t "])}${value}${pick(random, ["", " "])}\r\n`;
  const headers = [header("content-type", "application/json"), header("x-content-length", "1"), header("via", "connection: close")];
  if (isClosing) headers.push(header("connection", pick(random, ["close", "Close", "te, close"])));
  if (framing === "length") headers.push(header("content-length", bytes.length));
  if (framing === "chunked") headers.push(header("transfer-encoding", "Chunked"));
  headers.push(...headers.splice(0, random(headers.length)));
  const chunk = (data) => `${data.length.toString(16)}${pick(random, ["", ";name=value"])}\r\n${data}\r\n`;
  const body = framing === "chunked" ? `${fragment(random, bytes).map(chunk).join("")}0\r\n${"trailer: 1\r\n".repeat(random(3))}\r\n` : bytes;
  const interim = pick(random, ["HTTP/1.1 100 Continue\r\n\r\n", "HTTP/1.1 103 Early Hints\r\nconnection: close\r\n\r\n"]).repeat(random(3));
  const wire = `${interim}HTTP/1.1 ${status}${pick(random, ["", " ", " Some Reason"])}\r\n${headers.join("")}\r\n${body}`;
  return { wire, framing, isReusable: framing !== "close" && !isClosing, response: { status, contentType: "application/json", text } };
}

/**
 * Returns the response, the error message, or `undefined` for an incomplete response.
 * @param {string[]} pieces
 */
function parse(pieces) {
  const parser = new ResponseParser();
  try {
    for (const piece of pieces) {
      const response = parser.push(piece);
      if (response) return response;
    }
    return parser.end();
  } catch (error) {
    return error.message;
  }
}

test("a response is complete at its last byte and no earlier, however it is fragmented", () => {
  for (let seed = 1; seed <= 1_500; seed++) {
    const random = seededRandom(seed);
    const { wire, framing, isReusable, response } = randomResponse(random);
    const parser = new ResponseParser();
    const results = fragment(random, wire).map((piece) => parser.push(piece));
    if (framing === "close") results.push(parser.end());
    assert.deepEqual([results.pop(), results.filter(Boolean), parser.isReusable], [response, [], isReusable], `seed ${seed}`);
    if (framing !== "close") assert.equal(parse([wire.slice(0, random(wire.length))]), undefined, `seed ${seed}`);
  }
});

test("a corrupted response has the same outcome, however it is fragmented", () => {
  for (let seed = 1; seed <= 1_500; seed++) {
    const random = seededRandom(seed);
    const { wire } = randomResponse(random);
    const at = random(wire.length);
    const corrupted = wire.slice(0, at) + pick(random, ["", "\r", "\n", ":", " ", "f", "-1", "\0", "\xff"]) + wire.slice(at + random(3));
    const outcome = parse([corrupted]);
    assert.deepEqual(parse(fragment(random, corrupted)), outcome, `seed ${seed}`);
    if (typeof outcome === "string") assert.match(outcome, /^the response /, `seed ${seed}`);
  }
});

test("malformed, ambiguous and oversized responses are rejected", () => {
  const cases = [
    ["-ERR unknown command\r\n", /not HTTP/],
    ["HTTP/1.1 20 OK\r\n\r\n", /status line/],
    [`${OK}content-length : 0\r\n\r\n`, /header/],
    [`${OK}a: b\r\n folded\r\n\r\n`, /header/],
    [`${OK}a: b\ncontent-length: 0\r\n\r\n`, /header/],
    ["HTTP/1.1 101 Switching Protocols\r\n\r\n", /another protocol/],
    ...["", "-1", "1e1", "0x1", "1\r\ncontent-length: 2"].map((length) => [`${OK}content-length: ${length}\r\n\r\n`, /content length/]),
    [`${OK}content-length: 1\r\ntransfer-encoding: chunked\r\n\r\n`, /both/],
    [`${OK}transfer-encoding: gzip, chunked\r\n\r\n`, /transfer encoding/],
    ...["", "-1", "1x", "0x1"].map((size) => [`${CHUNKED}${size}\r\n`, /chunk size/]),
    [`${CHUNKED}1\r\nab\r\n`, /declared size/],
    ...[`${OK}a: `, `${CHUNKED}1;`, `${CHUNKED}0\r\na: `].map((start) => [start + "a".repeat(MAX_HEAD_BYTES), /16 KiB/]),
    [`${OK}\r\n${"a".repeat(MAX_RESPONSE_BYTES)}`, /4 MiB/],
  ];
  for (const [wire, message] of cases) assert.match(parse([wire]), message, wire.slice(0, 80));
  assert.match(parse(Array(600).fill(`HTTP/1.1 102 ${"a".repeat(8_000)}\r\n\r\n`)), /4 MiB/);
});

test("reuse depends on the version, the `connection` header and surplus bytes", () => {
  const cases = [
    ["HTTP/1.1 204 No Content\r\n\r\n", true],
    ["HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n", false],
    ["HTTP/1.0 200 OK\r\ncontent-length: 0\r\nconnection: Keep-Alive\r\n\r\n", true],
    [`${OK}content-length: 0\r\n\r\nsurplus`, false],
  ];
  for (const [wire, isReusable] of cases) {
    const parser = new ResponseParser();
    assert.deepEqual([parser.push(wire).text, parser.isReusable], ["", isReusable], wire);
  }
});
