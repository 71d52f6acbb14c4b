// Starts real nodes and proxies with the `redlockd` binary.

import { Program, until } from "./support.js";

export const REDLOCKD = process.env.REDLOCKD ?? new URL("../../../target/debug/redlockd", import.meta.url).pathname;

// Long timeouts, so that a busy host is not mistaken for failed nodes.
const TIMEOUTS = ["--nodes-timeout", "2s", "--fencing-timeout", "2s"];
const FLAGS = ["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0", "--log-level", "error", ...TIMEOUTS];

async function proxy(t, args) {
  const program = new Program(t, REDLOCKD, [...args, ...FLAGS]);
  const [, address] = /^listening on (\S+) /.exec(await program.line("a proxy", (line) => line.startsWith("listening on")));
  return { program, url: `http://${address}` };
}

/** Starts three nodes and the given number of proxies for them. */
export async function cluster(t, proxies) {
  const dev = await proxy(t, ["dev", "--nodes", "3"]);
  const servers = (kind) => dev.program.lines.filter((line) => line.startsWith(kind)).map((line) => line.split(" ")[1]);
  const urls = (kind) => servers(kind).map((address) => `redis://${address}`).join(",");
  const nodes = ["--nodes-urls", urls("node"), "--fencing-url", urls("fence")];
  const args = ["serve", ...nodes, "--nodes-bootstrap", "now", "--allow-unsafe", "same-server"];
  const all = await Promise.all(Array.from({ length: proxies }, () => proxy(t, args)));
  await Promise.all(all.map(({ url }) => until("the proxy to become ready", () => isServing(url))));
  return all;
}

/** Starts a proxy with the default token counter on one Redis server. */
export async function singleProxy(t, redisUrl, ...flags) {
  const started = await proxy(t, ["serve", "--nodes-urls", redisUrl, "--nodes-bootstrap", "now", ...flags]);
  await until("the proxy to become ready", () => isServing(started.url));
  return started;
}

async function isServing(url) {
  const [headers, body] = [{ "content-type": "application/json" }, JSON.stringify({ service: "redlock.v1.LockService" })];
  const response = await fetch(`${url}/grpc.health.v1.Health/Check`, { method: "POST", headers, body });
  return (await response.json()).status === "SERVING";
}
