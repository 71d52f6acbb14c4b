// The drop-in for node-redlock 5. The API is documented in `redlock.d.cts`.

import * as library from "redlock";

import { defineRedlock } from "./lib/redlock/drop-in.js";

export const { ExecutionError, Lock, ResourceLockedError } = library;
export const Redlock = defineRedlock(library);
export default Redlock;
