// The real packages and the drop-in. Only `require` finds the packages through `NODE_PATH`.

import { createRequire } from "node:module";

const require = createRequire(import.meta.url);

export const Redis = require("ioredis");
/** The version of ioredis from which applications migrate, tested beside the latest. */
export const Redis5 = require("ioredis-5");
export const { default: Library, ExecutionError, Lock, ResourceLockedError } = require("redlock");
export const { Redlock } = require("../../redlock.cjs");

/** Connects to a server or a Cluster from `servers.js`. */
export function connect({ port, isCluster }, options = {}, Connection = Redis) {
  const address = { host: "127.0.0.1", port };
  const redis = isCluster ? new Connection.Cluster([address], options) : new Connection({ ...address, ...options });
  // The servers stop before their clients at the end of a test.
  return redis.on("error", () => {});
}
