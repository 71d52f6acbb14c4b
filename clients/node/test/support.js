// Shared test helpers. Everything that they start is stopped after the test, even if it fails.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import https from "node:https";
import os from "node:os";
import path from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../index.js";
import { Mock } from "./mock.js";

/** The timeout for conditions that should hold soon. Generous, because the host may be busy. */
export const TEST_TIMEOUT = 20_000;
/** The timeout for conditions that need several processes to start. */
export const START_TIMEOUT = 90_000;

export async function until(what, condition, timeout = TEST_TIMEOUT) {
  for (const end = performance.now() + timeout; performance.now() < end; await sleep(10)) {
    const value = await condition();
    if (value) return value;
  }
  throw new Error(`timed out waiting for ${what}`);
}

/** Resolves to the error with which a promise rejects. Rejects if the promise resolves. */
export const failure = (promise) =>
  promise.then((value) => { throw new Error(`expected a rejection, got ${JSON.stringify(value)}`); }, (error) => error);

export async function mock(t, handlers, server, address) {
  const mock = await Mock.start(handlers, server, address);
  t.after(() => mock.stop());
  return mock;
}

/** Returns a client for the given proxies. It does not keep the test process alive. */
export const client = (servers, options) => new Client({ servers: servers.map((server) => server.url), ...options });

/** Creates a temporary directory, and returns a function that gives the path of a file in it. */
export function folder(t) {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "redlockd-"));
  t.after(() => fs.rmSync(folder, { recursive: true }));
  return (name) => path.join(folder, name);
}

/** Creates a self-signed certificate for `name`. */
export function certificate(file, name) {
  const [certFile, keyFile] = [file(`${name}.pem`), file(`${name}.key`)];
  const key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", keyFile];
  const what = ["-x509", "-days", "2", "-subj", `/CN=${name}`, "-addext", `subjectAltName=DNS:${name}`, "-out", certFile];
  execFileSync("openssl", ["req", ...key, ...what], { stdio: "ignore" });
  return { certFile, keyFile };
}

/** Functions that start a mock, and return it with the options of its clients. */
export const TRANSPORTS = {
  TCP: async (t, handlers) => [await mock(t, handlers), {}],
  async TLS(t, handlers) {
    const { certFile, keyFile } = certificate(folder(t), "locks.test");
    const server = https.createServer({ cert: fs.readFileSync(certFile), key: fs.readFileSync(keyFile), allowHalfOpen: true });
    const proxy = await mock(t, handlers, server);
    proxy.url = proxy.url.replace("http:", "https:");
    return [proxy, { caFile: certFile, serverName: "locks.test" }];
  },
};

/**
 * Resolves to whether a client that has gone has reset its connection to a mock. After a half-close,
 * only a write reveals that.
 */
export const wasReset = ({ socket }) => new Promise((resolve) => socket.write("\n", (error) => resolve(Boolean(error))));

/** Runs `code` in a new process, with the package imported as `redlockd` and set up for `proxy`. */
export function script(t, proxy, code, flags = []) {
  const source = `import * as redlockd from ${JSON.stringify(new URL("../index.js", import.meta.url))}; ${code}`;
  return new Program(t, process.execPath, [...flags, "--input-type=module", "--eval", source], { REDLOCKD_SERVER: proxy.url });
}

/** A child process whose standard output is collected line by line. */
export class Program {
  lines = [];

  constructor(t, command, args, env = {}) {
    this.child = spawn(command, args, { env: { ...process.env, ...env }, stdio: ["pipe", "pipe", "inherit"] });
    t.after(() => this.child.kill("SIGKILL"));
    this.ended = once(this.child, "exit").then(([code]) => code);
    createInterface({ input: this.child.stdout }).on("line", (line) => this.lines.push(line));
  }

  /** Waits for the first output line that matches. */
  line(what, matches, timeout) {
    return until(what, () => this.lines.find(matches), timeout);
  }
}

/** The conformance driver, whose protocol is described in `../README.md`. */
export class Conformance extends Program {
  constructor(t, servers, env = {}) {
    const urls = servers.map((server) => server.url).join(",");
    super(t, process.execPath, [new URL("../conformance.js", import.meta.url).pathname], { REDLOCKD_SERVER: urls, ...env });
  }

  do(command) {
    this.child.stdin.write(`${JSON.stringify(command)}\n`);
  }

  async waitForEvent(id, is) {
    const matches = (line) => { const event = JSON.parse(line); return event.id === id && event.is === is; };
    return JSON.parse(await this.line(`${id} to be ${is}`, matches));
  }

  async ask(command, is) {
    this.do(command);
    return this.waitForEvent(command.id, is);
  }
}
