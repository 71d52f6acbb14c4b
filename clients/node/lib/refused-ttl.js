// Remembers that a TTL exceeds the proxies' maximum, so that fixed leases ask for a long hold at once.

/** How long a refusal applies, in milliseconds. An operator can raise the maximum at any time. */
const REFUSAL_TIMEOUT = 60_000;
/** The default of `limits.max_ttl`, in milliseconds. */
const DEFAULT_MAX_TTL = 300_000;

export class RefusedTtl {
  #clock;
  #ttl = Infinity;
  #until = 0;

  /** @param {import("./clock.js").Clock} clock */
  constructor(clock) {
    this.#clock = clock;
  }

  /** @param {number} ttl */
  record(ttl) {
    this.#ttl = ttl;
    this.#until = this.#clock.now() + REFUSAL_TIMEOUT;
  }

  forget() {
    this.#until = 0;
  }

  /** @param {number} ttl */
  covers(ttl) {
    // A duration that counts down to a fixed time is a little shorter at each call.
    const margin = ttl > DEFAULT_MAX_TTL ? REFUSAL_TIMEOUT : 0;
    return ttl + margin >= this.#ttl && this.#clock.now() < this.#until;
  }
}
