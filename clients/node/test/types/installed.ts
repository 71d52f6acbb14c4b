// A program that uses every entry point. `../packaging.test.js` compiles it outside the checkout.

import { Client } from "redlockd";
import { RedlockdCoordinator } from "redlockd/node-cron";
import Redlock, { ExecutionError, Lock, type Settings } from "redlockd/redlock";
import { FakeService } from "redlockd/testing";

export const coordinator = new RedlockdCoordinator(new Client());

export class Locks extends Redlock {
  override release(lock: Lock, settings?: Partial<Settings>) {
    return super.release(lock, { ...this.settings, ...settings });
  }
}

export async function work() {
  const redlock = new Locks([], { retryCount: 0, client: new FakeService().client() });
  redlock.on("error", (error) => error instanceof ExecutionError && error.attempts.length);

  const lock = await redlock.acquire(["a"], 5_000);
  await lock.redlock.extend(lock, 5_000);
  await new Lock(redlock, lock.resources, lock.value, lock.attempts, lock.expiration).release();
  await redlock.using(["a"], 5_000, async (signal) => signal.error?.message ?? signal.fencingToken);
  await redlock.quit();

  // @ts-expect-error The settings are not `any`.
  await redlock.release(lock, { retryCount: "none" });
  // @ts-expect-error Neither is the class.
  await redlock.unlock(lock);
}
