import { BACKEND, Client } from "./lib/client.js";
import { FakeBackend } from "./lib/fake-backend.js";
import { FakeLocks } from "./lib/fake-locks.js";
import { lockSpec } from "./lib/options.js";

/** An in-memory lock service for unit tests. See `testing.d.cts`. */
export class FakeService {
  #locks = new FakeLocks();

  get isAvailable() {
    return this.#locks.isAvailable;
  }

  set isAvailable(value) {
    this.#locks.isAvailable = value;
    this.#locks.notifyWaiters();
  }

  client(options = {}) {
    return new Client({ ...options, [BACKEND]: new FakeBackend(this.#locks) });
  }

  /** @param {string} name */
  occupy(name, options = {}) {
    const entry = this.#locks.grant(lockSpec("lock", name, options, "another process"));
    return () => void this.#locks.remove(entry);
  }

  /** @param {string} name */
  lose(name) {
    for (const entry of this.#locks.covering(name)) {
      entry.onLost?.();
      this.#locks.remove(entry);
    }
  }

  /** @param {string} name */
  isHeld(name) {
    return this.#locks.covering(name).length > 0;
  }
}
