// Starts an application's Redis, and a proxy that keeps its keys there too.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import net from "node:net";

import { singleProxy } from "../cluster.js";
import { Program, folder, until } from "../support.js";
import { connect } from "./packages.js";

const SLOT_RANGES = [[0, 5_460], [5_461, 10_922], [10_923, 16_383]];

async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
}

/** Returns a connection that is closed after the test. */
export function connection(t, server, options) {
  const redis = connect(server, options);
  t.after(() => redis.disconnect());
  return redis;
}

/** Returns the flags for a cluster bus without TLS, which Redis 8.12 needs and most others reject. */
function plainBusFlags() {
  const banner = execFileSync("redis-server", ["--version"], { encoding: "utf8" });
  const [, major, minor] = (/^Redis server v=(\d+)\.(\d+)/.exec(banner) ?? []).map(Number);
  return major > 8 || (major === 8 && minor >= 12) ? ["--cluster-bus-port-protected-mode", "no"] : [];
}

async function redisServer(t, isCluster) {
  // Another process can take a free port first.
  return until("a Redis server", async () => {
    const port = await freePort();
    const busPort = await freePort();
    const cluster = isCluster ? ["--cluster-enabled", "yes", "--cluster-port", busPort, ...plainBusFlags()] : [];
    const { child, lines } = new Program(t, "redis-server", ["--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", folder(t)("."), ...cluster]);
    await until("its start", () => child.exitCode !== null || lines.some((line) => line.includes("Ready to accept")));
    return child.exitCode === null && { port, busPort };
  });
}

export async function oneRedis(t, ...proxyFlags) {
  const server = await redisServer(t, false);
  return { server, proxy: await singleProxy(t, `redis://127.0.0.1:${server.port}/9`, ...proxyFlags) };
}

export async function redisCluster(t) {
  const servers = await Promise.all(SLOT_RANGES.map(() => redisServer(t, true)));
  const nodes = servers.map((server) => connection(t, server));
  const [{ port, busPort }] = servers;
  for (const [index, node] of nodes.entries()) {
    await node.cluster("SET-CONFIG-EPOCH", index + 1);
    await node.cluster("ADDSLOTSRANGE", ...SLOT_RANGES[index]);
    if (index > 0) await node.cluster("MEET", "127.0.0.1", port, busPort);
  }

  for (const node of nodes) await until("the Cluster", async () => (await node.cluster("INFO")).includes("cluster_state:ok"));
  return { server: { port, isCluster: true }, proxy: await singleProxy(t, `redis+cluster://127.0.0.1:${port}`) };
}
