// A thread that calls one proxy through a scripted DNS, because each thread has its own DNS cache.
//
// Each message sets the `address` and `delay` of DNS, which fails without an address, and starts a call.

import dns from "node:dns";
import { parentPort, workerData } from "node:worker_threads";

import { Clock } from "../lib/clock.js";
import { DirectConnection } from "../lib/direct/connection.js";
import { RedlockProxy } from "../lib/proxy.js";
import { TEST_TIMEOUT, until } from "./support.js";

const proxy = new RedlockProxy(workerData, {}, new Clock());

/** @param {number} timeout */
async function call(timeout) {
  let mayHaveRun = false;
  const onUnanswered = (late) => {
    mayHaveRun = true;
    late.catch(() => {});
  };
  return proxy.call("Get", {}, { timeout, onUnanswered }).then(
    ({ response }) => ({ servedBy: response.held.owner }),
    (error) => ({ error: error.message, mayHaveRun }),
  );
}

async function connectDirectly() {
  const connection = new DirectConnection(workerData, {});
  await until("the end of the attempt", () => connection.hasConnected || !connection.isOpen);
  connection.destroy();
  return { hasConnected: connection.hasConnected };
}

parentPort.on("message", async ({ address, delay, timeout = TEST_TIMEOUT, isDirect }) => {
  dns.lookup = (_host, _options, callback) => {
    const answer = () => (address ? callback(null, [{ address, family: 4 }]) : callback(new Error("no DNS")));
    if (delay) setTimeout(answer, delay);
    else queueMicrotask(answer);
  };
  parentPort.postMessage(await (isDirect ? connectDirectly() : call(timeout)));
});
