// The assertions with which each release's `check.cts` compares its declarations with the current ones.

import type * as Api from "redlockd";

export type Assignable<From extends To, To> = From;

/** The names of the members that are missing in `New`, even if they were optional. */
export type Removed<Old, New> = Exclude<keyof Old, keyof New>;

/**
 * The names of the functions and constructors that reject an argument which they used to accept.
 * Assignability misses these, because TypeScript compares the parameters of methods both ways.
 */
export type Narrowed<Old, New> = {
  [Key in keyof Old & keyof New]-?: ParametersOf<Old[Key]> extends ParametersOf<New[Key]> ? never : Key;
}[keyof Old & keyof New];

type ParametersOf<F> = F extends (...args: infer P) => unknown ? P : F extends new (...args: infer P) => unknown ? P : [];

export type None<Names extends never> = Names;

/** A subclass that overrides only the signatures of version 0.1.2 must still compile. */
export declare class Subclass extends Api.Client {
  using<R>(name: string, options: Api.UsingOptions, work: (lock: Api.Lease) => R | Promise<R>): Promise<R>;
  lead(name: string, options: Api.LeadOptions, work: (lock: Api.Lease) => unknown): Promise<void>;
  wrap<A extends unknown[], R>(
    name: string | ((...args: A) => string), options: Api.UsingOptions, work: (lock: Api.Lease, ...args: A) => R | Promise<R>,
  ): (...args: A) => Promise<R>;
}

/** So must a stub. */
export const stub = (lease: Api.Lease): Pick<Api.Client, "using"> => ({ using: async (_name, _options, work) => work(lease) });
