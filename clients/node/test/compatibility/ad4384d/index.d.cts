// Recorded by `tools/record-api ad4384d`. Do not edit.
export interface LockOptions {
  ttl?: number;
  wait?: number;
  owner?: string;
  shared?: boolean;
  and?: string[];
  subtree?: boolean;
  slots?: number;
  atMostEvery?: number;
  atMostFor?: number;
  notice?: number;
  reason?: string;
  signal?: AbortSignal;
}
export interface UsingOptions extends LockOptions {
  reentrant?: boolean;
}
export interface LeadOptions extends Omit<LockOptions, "wait"> {
  repeat?: boolean;
}
export type AttachOptions = Pick<LockOptions, "ttl" | "notice" | "atMostFor">;
export interface Lease extends AsyncDisposable {
  readonly name: string;
  readonly token: number;
  readonly slot: number;
  readonly signal: AbortSignal;
  readonly isValid: boolean;
  readonly validFor: number;
  release(how?: { failed?: boolean }): Promise<boolean>;
  downgrade(): Promise<void>;
  detach(): Promise<string>;
  [Symbol.asyncDispose](): Promise<void>;
}
export interface ClientOptions {
  servers?: string[];
  caFile?: string;
  certFile?: string;
  keyFile?: string;
  tokenFile?: string;
  serverName?: string;
  owner?: string;
  onRenewalError?: (error: Error, lease: { name: string; validFor: number }) => unknown;
}
export class Client implements AsyncDisposable {
  constructor(options?: ClientOptions);
  lock(name: string, options?: LockOptions): Promise<Lease>;
  tryLock(name: string, options?: LockOptions): Promise<Lease | null>;
  attach(lockId: string, options?: AttachOptions): Promise<Lease>;
  using<Result>(name: string, options: UsingOptions, work: (lock: Lease) => Result | Promise<Result>): Promise<Result>;
  wrap<Args extends unknown[], Result>(
    name: string | ((...args: Args) => string),
    options: UsingOptions,
    work: (lock: Lease, ...args: Args) => Result | Promise<Result>,
  ): (...args: Args) => Promise<Result>;
  lead(name: string, options: LeadOptions, work: (lock: Lease) => unknown): Promise<void>;
  leader(name: string): Promise<string | null>;
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}
export const lock: Client["lock"];
export const tryLock: Client["tryLock"];
export const attach: Client["attach"];
export const wrap: Client["wrap"];
export const using: Client["using"];
export const lead: Client["lead"];
export const leader: Client["leader"];
export class Contended extends Error {
  readonly owner: string;
  readonly retryAfter: number;
  readonly holdLeft: number | null;
  readonly reason: string;
}
export class Lost extends Error {
  readonly validFor: number;
}
export class Unavailable extends Error {}
export class NotAllowed extends Error {}
export class Invalid extends Error {}
