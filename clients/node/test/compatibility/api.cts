// Fails to compile if the current declarations break those that were recorded for version 0.1.2.

import type * as Api from "redlockd";
import type * as Cron from "redlockd/node-cron";
import type * as Testing from "redlockd/testing";

import type * as OldApi from "./ad4384d/index.cjs";
import type * as OldCron from "./ad4384d/node-cron.cjs";
import type * as OldTesting from "./ad4384d/testing.cjs";

type Assignable<From extends To, To> = From;

/** The names of the members that are missing in `New`, even if they were optional. */
type Removed<Old, New> = Exclude<keyof Old, keyof New>;

/**
 * The names of the functions and constructors that reject an argument which they used to accept.
 * Assignability misses these, because TypeScript compares the parameters of methods both ways.
 */
type Narrowed<Old, New> = {
  [Key in keyof Old & keyof New]-?: ParametersOf<Old[Key]> extends ParametersOf<New[Key]> ? never : Key;
}[keyof Old & keyof New];

type ParametersOf<F> = F extends (...args: infer P) => unknown ? P : F extends new (...args: infer P) => unknown ? P : [];

type None<Names extends never> = Names;

/** Exports, and objects that a program receives, must offer everything that they did. */
export type Provided = [
  Assignable<typeof Api, typeof OldApi>,
  Assignable<typeof Cron, typeof OldCron>,
  Assignable<typeof Testing, typeof OldTesting>,
  Assignable<Api.Lease, OldApi.Lease>,
  None<Narrowed<typeof OldApi, typeof Api>>,
  None<Narrowed<typeof OldTesting, typeof Testing>>,
  None<Narrowed<OldApi.Client, Api.Client>>,
  None<Narrowed<OldApi.Lease, Api.Lease>>,
  None<Narrowed<OldCron.RedlockdCoordinator, Cron.RedlockdCoordinator>>,
  None<Narrowed<OldTesting.FakeService, Testing.FakeService>>,
];

/** Options must accept everything that they did. */
export type Accepted = [
  Assignable<OldApi.LockOptions, Api.LockOptions>, None<Removed<OldApi.LockOptions, Api.LockOptions>>,
  Assignable<OldApi.UsingOptions, Api.UsingOptions>, None<Removed<OldApi.UsingOptions, Api.UsingOptions>>,
  Assignable<OldApi.LeadOptions, Api.LeadOptions>, None<Removed<OldApi.LeadOptions, Api.LeadOptions>>,
  Assignable<OldApi.AttachOptions, Api.AttachOptions>, None<Removed<OldApi.AttachOptions, Api.AttachOptions>>,
  Assignable<OldApi.ClientOptions, Api.ClientOptions>, None<Removed<OldApi.ClientOptions, Api.ClientOptions>>,
  Assignable<OldCron.CoordinatorOptions, Cron.CoordinatorOptions>, None<Removed<OldCron.CoordinatorOptions, Cron.CoordinatorOptions>>,
];

/** A subclass that overrides only the recorded signatures must still compile. */
export declare class Subclass extends Api.Client {
  using<R>(name: string, options: Api.UsingOptions, work: (lock: Api.Lease) => R | Promise<R>): Promise<R>;
  lead(name: string, options: Api.LeadOptions, work: (lock: Api.Lease) => unknown): Promise<void>;
  wrap<A extends unknown[], R>(
    name: string | ((...args: A) => string), options: Api.UsingOptions, work: (lock: Api.Lease, ...args: A) => R | Promise<R>,
  ): (...args: A) => Promise<R>;
}

/** So must a stub. */
export const stub = (lease: Api.Lease): Pick<Api.Client, "using"> => ({ using: async (_name, _options, work) => work(lease) });
