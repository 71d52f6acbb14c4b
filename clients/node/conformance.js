// Driver for the cross-language conformance tests. The protocol is described in `../README.md`.

import { once } from "node:events";
import { createInterface } from "node:readline";

import { Client } from "./index.js";

const client = new Client();
const leases = new Map();
const cancels = new Map();
const detached = new Set();

const emit = (id, is, more) => process.stdout.write(`${JSON.stringify({ id, is, ...more })}\n`);

const aborted = async (signal) => signal.aborted || once(signal, "abort");

const ERROR_EVENTS = {
  Contended: "contended", Unavailable: "unavailable", NotAllowed: "not_allowed", Invalid: "invalid", Lost: "not_held",
  AbortError: "cancelled",
};

function fail(id, error) {
  if (!ERROR_EVENTS[error.name]) throw error;
  const holder = error.name === "Contended" && { owner: error.owner, reason: error.reason, hold_left: error.holdLeft && Math.round(error.holdLeft) };
  emit(id, ERROR_EVENTS[error.name], { detail: error.message, ...holder });
}

function options({ do: _, id, name, try: _try, at_most_every: atMostEvery, at_most_for: atMostFor, ...others }) {
  cancels.set(id, new AbortController());
  return { ...others, atMostEvery, atMostFor, signal: cancels.get(id).signal };
}

async function hold(id, lock) {
  leases.set(id, lock);
  emit(id, "held", { token: lock.token, slot: lock.slot });
  await aborted(lock.signal);
  const { message: detail, validFor: valid_for } = lock.signal.reason;
  if (!detached.has(id)) emit(id, "lost", { detail, valid_for });
}

const commands = {
  async lock(command) {
    const lock = await client[command.try ? "tryLock" : "lock"](command.name, options(command));
    if (lock) await hold(command.id, lock);
    else emit(command.id, "busy");
  },

  async attach({ id, lock_id: lockId, ttl, notice, at_most_for: atMostFor }) {
    await hold(id, await client.attach(lockId, { ttl, notice, atMostFor }));
  },

  async detach({ id }) {
    detached.add(id);
    try {
      emit(id, "detached", { lock_id: await leases.get(id).detach() });
    } finally {
      detached.delete(id);
    }
  },

  async downgrade({ id }) {
    await leases.get(id).downgrade();
    emit(id, "downgraded");
  },

  async close({ id }) {
    await client.close();
    emit(id, "closed");
  },

  async release({ id, failed }) {
    emit(id, await leases.get(id).release({ failed }) ? "released" : "not_held");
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
    const { id, name } = command;
    await client.lead(name, options(command), async (lock) => {
      emit(id, "leads", { token: lock.token });
      await aborted(lock.signal);
      emit(id, "follows");
    });
    emit(id, "cancelled");
  },

  async leader({ id, name }) {
    emit(id, "leader", { owner: await client.leader(name) });
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  Promise.resolve(command).then(commands[command.do]).catch((error) => fail(command.id, error));
}
await Promise.allSettled([...leases.values()].map((lock) => lock.release()));
await client.close();
process.exit(0);
