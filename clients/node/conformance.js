// Driver for the cross-language conformance tests. See `tests/clients/README.md` for its protocol.

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { createInterface } from "node:readline";

import { Client, Lost } from "./index.js";
import { FakeService } from "./testing.js";

const service = process.env.CONFORMANCE_DOUBLE === "1" ? new FakeService() : undefined;
const newClient = () => service?.client() ?? new Client();
// The clients are created on first use, so that a command reports invalid settings.
let client;
let rival;
const leases = new Map();
/** The running blocks. `end` ends a block's work, and `runInside` calls a function in its context. */
const blocks = new Map();
const cancels = new Map();
const detached = new Set();

const emit = (id, is, more) => process.stdout.write(`${JSON.stringify({ id, is, ...more })}\n`);

const aborted = async (signal) => signal.aborted || once(signal, "abort");

const clientFor = (command) => (command.rival ? (rival ??= newClient()) : (client ??= newClient()));

/** The error with which the work fails when a command requests that. */
class WorkFailed extends Error {}

const ERROR_EVENTS = {
  Contended: "contended", Unavailable: "unavailable", NotAllowed: "not_allowed", Invalid: "invalid", Lost: "not_held",
  AbortError: "cancelled",
};

function fail(id, error) {
  if (!ERROR_EVENTS[error.name]) throw error;
  const { lockName: name, owner, reason, holdLeft } = error;
  const holder = error.name === "Contended" && { name, owner, reason, hold_left: holdLeft && Math.round(holdLeft) };
  emit(id, ERROR_EVENTS[error.name], { detail: error.message, ...holder });
}

function options({ id, ttl, wait, owner, shared, and, subtree, slots, notice, reason, reentrant, ...command }) {
  cancels.set(id, new AbortController());
  const times = { ttl, wait, notice, atMostEvery: command.at_most_every, atMostFor: command.at_most_for };
  const bestEffortToken = command.best_effort_token;
  return { ...times, owner, shared, and, subtree, slots, reason, bestEffortToken, ...reentrant && { reentrant }, signal: cancels.get(id).signal };
}

async function hold(id, lock) {
  leases.set(id, lock);
  emit(id, "held", { token: lock.token, slot: lock.slot });
  await aborted(lock.signal);
  const { message: detail, validFor: valid_for } = lock.signal.reason;
  if (!detached.has(id)) emit(id, "lost", { detail, valid_for });
}

async function runBlock(command) {
  const { id, name } = command;
  try {
    await clientFor(command).using(name, options(command), (lock) => new Promise((resolve, reject) => {
      blocks.set(id, { end: (failed) => (failed ? reject(new WorkFailed()) : resolve()), runInside: AsyncLocalStorage.snapshot() });
      hold(id, lock);
    }));
  } catch (error) {
    if (!(error instanceof WorkFailed)) throw error;
  } finally {
    blocks.delete(id);
  }
  emit(id, "released");
}

/** Runs one term of a leader, until a lease is lost or the command is cancelled. */
async function runTerm(command, lock) {
  const { id, inner, ttl } = command;
  const work = (signals) => {
    emit(id, "leads", { token: lock.token });
    return Promise.race(signals.map(aborted));
  };
  try {
    if (inner) await clientFor(command).using(inner, { ttl }, ({ signal }) => work([lock.signal, signal]));
    else await work([lock.signal]);
    if (command.on_loss === "error" && lock.signal.reason instanceof Lost) throw new WorkFailed();
  } finally {
    emit(id, "follows");
  }
}

const commands = {
  async lock(command) {
    if (command.within !== undefined) return blocks.get(command.within).runInside(runBlock, command);
    if (command.block) return runBlock(command);
    const lock = await clientFor(command)[command.try ? "tryLock" : "lock"](command.name, options(command));
    if (lock) await hold(command.id, lock);
    else emit(command.id, "busy");
  },

  async attach(command) {
    const { id, lock_id: lockId, ttl, notice, at_most_for: atMostFor } = command;
    await hold(id, await clientFor(command).attach(lockId, { ttl, notice, atMostFor, bestEffortToken: true }));
  },

  async detach({ id }) {
    detached.add(id);
    try {
      emit(id, "detached", { lock_id: await leases.get(id).detach() });
    } catch (error) {
      detached.delete(id);
      throw error;
    }
  },

  async downgrade({ id }) {
    await leases.get(id).downgrade();
    emit(id, "downgraded");
  },

  async close(command) {
    await clientFor(command).close();
    emit(command.id, "closed");
  },

  async release({ id, failed }) {
    if (blocks.has(id)) blocks.get(id).end(failed);
    else emit(id, await leases.get(id).release({ failed }) ? "released" : "not_held");
  },

  cancel({ id }) {
    cancels.get(id).abort();
  },

  valid({ id }) {
    emit(id, "valid", { valid_for: leases.get(id).validFor });
  },

  block({ id, for: time }) {
    for (const end = performance.now() + time; performance.now() < end;);
    emit(id, "done");
  },

  async lead(command) {
    let workError;
    const work = (lock) => runTerm(command, lock).catch((error) => { throw (workError = error); });
    try {
      await clientFor(command).lead(command.name, options(command), work);
      emit(command.id, "cancelled");
    } catch (error) {
      if (error !== workError) throw error;
      emit(command.id, "failed", { detail: error.message });
    }
  },

  async leader(command) {
    emit(command.id, "leader", { owner: await clientFor(command).leader(command.name) });
  },

  async force_release(command) {
    emit(command.id, "forced", { was_held: await clientFor(command).forceRelease(command.name) });
  },

  lose({ id, name }) {
    service.lose(name);
    emit(id, "done");
  },

  outage({ id, on, counter }) {
    service[counter ? "issuesTokens" : "isAvailable"] = !on;
    emit(id, "done");
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  Promise.resolve(command).then(commands[command.do]).catch((error) => fail(command.id, error));
}
await Promise.allSettled([...leases.values()].map((lock) => lock.release()));
await Promise.all([client?.close(), rival?.close()]);
process.exit(0);
