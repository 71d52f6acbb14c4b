import { BACKEND, Client } from "./lib/client.js";
import { FakeBackend } from "./lib/fake/backend.js";
import { checkRequest, limitsFrom } from "./lib/fake/limits.js";
import { FakeLocks } from "./lib/fake/locks.js";
import { lockSpec } from "./lib/options.js";

/** @import { Entry, Waiter } from "./lib/fake/locks.js" */

/** An in-memory lock service for unit tests. See `testing.d.cts`. */
export class FakeService {
  #locks;

  constructor(options = {}) {
    this.#locks = new FakeLocks(limitsFrom(options));
  }

  get isAvailable() {
    return this.#locks.isAvailable;
  }

  set isAvailable(value) {
    this.#locks.isAvailable = value;
  }

  get issuesTokens() {
    return this.#locks.issuesTokens;
  }

  set issuesTokens(value) {
    this.#locks.alarms.catchUp();
    this.#locks.issuesTokens = value;
  }

  client(options = {}) {
    return new Client({ ...options, [BACKEND]: new FakeBackend(this.#locks) });
  }

  /** @param {string} name */
  occupy(name, options = {}) {
    const locks = this.#locks;
    const spec = { ...lockSpec("lock", name, options, "another process"), bestEffortToken: true };
    checkRequest(spec, locks.limits);
    locks.alarms.catchUp();
    /** @type {Entry} */
    let granted;
    /** @type {Waiter} */
    const waiter = { spec, onGrant: (entry) => { granted = entry; }, onFailure: (error) => { throw error; } };
    locks.enqueue(waiter);
    locks.refuse(waiter);
    return () => void locks.release(granted, false);
  }

  /** @param {string} name */
  lose(name) {
    for (const entry of this.#locks.covering(name)) this.#locks.revoke(entry);
  }

  /** @param {string} name */
  isHeld(name) {
    return this.#locks.covering(name).length > 0;
  }
}
