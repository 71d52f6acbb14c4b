// Entry point of the redlockd client. The API is documented in `index.d.cts`.

import { Client, defaultClient, wrapWork } from "./lib/client.js";

export { Client };
export { Contended, Invalid, Lost, NotAllowed, RedlockdError, Unavailable } from "./lib/errors.js";

/** @type {Client["lock"]} */
export const lock = async (name, options) => defaultClient().lock(name, options);
/** @type {Client["tryLock"]} */
export const tryLock = async (name, options) => defaultClient().tryLock(name, options);
/** @type {Client["attach"]} */
export const attach = async (lockId, options) => defaultClient().attach(lockId, options);
/** @type {Client["using"]} */
export const using = async (name, options, work) => defaultClient().using(name, options, work);
/** @type {Client["lead"]} */
export const lead = async (name, options, work) => defaultClient().lead(name, options, work);
/** @type {Client["leader"]} */
export const leader = async (name) => defaultClient().leader(name);
/** @type {Client["forceRelease"]} */
export const forceRelease = async (name, options) => defaultClient().forceRelease(name, options);
/** @type {Client["wrap"]} */
export const wrap = (name, options, work) => wrapWork(using, name, options, work);
