// The job driver of the fault table. The protocol is described in `tests/clients/README.md`.

import { createInterface } from "node:readline";

import { Client } from "../index.js";
import { MIN_OFFERS } from "../lib/direct/pool.js";

/**
 * @typedef {{ id: number, name: string, servers: string, ttl: number, notice: number, wait?: number,
 *   at_most_every?: number, reentrant?: boolean, lead?: boolean, failed: boolean, stops: boolean }} Command
 */

/** @type {Record<string, string>} */
const RESULTS = { WorkFailed: "failed", Lost: "not_held", AbortError: "cancelled" };

/** The number of locks after which a client has a connection for direct calls. */
const WARM_UP_LOCKS = MIN_OFFERS + 1;

/** @type {(id: number, is: string) => void} */
const emit = (id, is) => void process.stdout.write(`${JSON.stringify({ id, is })}\n`);

class WorkFailed extends Error {
  name = "WorkFailed";
}

/** One job with its own client. */
class Job {
  #command;
  #client;
  #cancellation = new AbortController();
  #starts = 0;
  finish = () => {};

  /** @param {Command} command */
  constructor(command) {
    this.#command = command;
    this.#client = new Client({ servers: command.servers.split(",") });
  }

  /** Whether the job acquires with a direct call. Reentrant jobs cover the same cases in the worker. */
  get #isDirect() {
    const { wait, at_most_every: atMostEvery, reentrant, lead, stops } = this.#command;
    return !(wait || atMostEvery || reentrant || lead || stops);
  }

  async open() {
    await this.#client.leader("first call").catch(() => {});
    for (let count = 0; this.#isDirect && count < WARM_UP_LOCKS; count++) {
      await this.#client.using(`warm-up-${this.#command.id}`, () => {}).catch(() => {});
    }
    emit(this.#command.id, "ready");
  }

  async start() {
    emit(this.#command.id, await this.#run().then(() => "done", (error) => RESULTS[error.name] ?? String(error)));
  }

  cancel() {
    this.#cancellation.abort();
  }

  async shutdown() {
    await this.#client.close();
  }

  async close() {
    jobs.delete(this.#command.id);
    await this.#client.close();
  }

  async #run() {
    const { name, ttl, notice, wait, at_most_every: atMostEvery, reentrant, lead } = this.#command;
    const { signal } = this.#cancellation;
    const work = this.#work.bind(this);
    if (lead) {
      await this.#client.lead(name, { ttl, notice, signal, repeat: false }, work);
      return signal.throwIfAborted();
    }
    const options = { ttl, notice, signal: this.#isDirect ? undefined : signal, wait, atMostEvery, reentrant };
    await this.#client.using(name, options, reentrant ? () => this.#client.using(name, options, work) : work);
  }

  /** @param {{ signal: AbortSignal }} lock */
  async #work({ signal }) {
    const { id, stops, failed } = this.#command;
    emit(id, "started");
    if (++this.#starts > 1) return;
    signal.addEventListener("abort", () => emit(id, "lost"));
    await new Promise((resolve, reject) => {
      this.finish = () => (failed ? reject(new WorkFailed()) : resolve(undefined));
      for (const stop of stops ? [signal, this.#cancellation.signal] : []) stop.addEventListener("abort", () => reject(stop.reason));
    });
  }
}

/** @type {Map<number, Job>} */
const jobs = new Map();

for await (const line of createInterface({ input: process.stdin })) {
  /** @type {Command & { do: "open" | "start" | "finish" | "cancel" | "shutdown" | "close" }} */
  const command = JSON.parse(line);
  if (command.do === "open") jobs.set(command.id, new Job(command));
  jobs.get(command.id)?.[command.do]();
}
process.exit(0);
