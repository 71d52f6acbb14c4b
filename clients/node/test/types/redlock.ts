// Usage of the drop-in beside code that still has the library's types. `../../check` compiles this file.

import type { default as Library, Lock as LibraryLock } from "redlock";
import Redlock, { ExecutionError, type Lock, type Settings } from "redlockd/redlock";
import { FakeService } from "redlockd/testing";

const settings: Partial<Settings> = { retryCount: 0 };
const redlock = new Redlock([], { ...settings, stage: "both", namespace: "shop", client: new FakeService().client() });
export const library: Library = redlock;

const lock: Lock = await (await redlock.acquire(["a"], 5_000)).extend(5_000);
export const libraryLock: LibraryLock = lock;
export const token: number | undefined = await redlock.using(["a"], 5_000, async (signal) => signal.fencingToken ?? lock.fencingToken);
export const attempts = (error: unknown) => error instanceof ExecutionError && error.attempts.length;

// @ts-expect-error The stage is unknown.
new Redlock([], { stage: "old" });
