// The calls that a `FixedLease` makes to the test double.

import { lostError } from "../errors.js";
import { nextIteration } from "./alarms.js";

/** @import { StoredLease } from "../types.js" */
/** @import { Entry, FakeLocks } from "./locks.js" */

/** @type {(locks: FakeLocks, entry: Entry) => StoredLease} */
export function fakeStoredLease(locks, entry) {
  locks.expireAt(entry, Date.now() + entry.spec.firstTtl);
  return {
    expiry: entry.expiry,
    isHold: false,
    now: () => Date.now(),
    at: (instant, callback) => locks.alarms.at(instant, callback),

    async release() {
      locks.connect();
      const wasHeld = locks.release(entry, false);
      await nextIteration();
      return wasHeld;
    },

    // This ignores the maximum TTL, because background renewals could not follow a jump of fake timers.
    async renew(ttl) {
      locks.connect();
      if (!entry.isLease) throw lostError(entry.spec.name, "the fake service ended it", 0);
      locks.expireAt(entry, Math.max(entry.expiry, Date.now() + ttl));
      return entry.expiry;
    },
  };
}
