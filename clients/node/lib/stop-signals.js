// Records whether the process has received a signal that asks it to stop, without changing its reaction.
//
// A listener disables a signal's default action. This one therefore exists only beside a listener of
// the program. It runs first and removes itself, because libraries count the listeners to decide
// whether to raise the signal again.

import { IS_BUN_OR_DENO } from "./runtime.js";

/** @import { EventEmitter } from "node:events" */

/** The signals with which terminals and supervisors stop a program. nodemon sends SIGUSR2. */
const STOP_SIGNALS = ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR2", "SIGBREAK"];
/** The key of the one record per process. Two would mistake each other's listeners for the program's. */
const RECORD = Symbol.for("redlockd.stopSignals");

/** @typedef {{ wasReceived: boolean }} SignalRecord */

/** @type {EventEmitter & { [RECORD]?: SignalRecord }} */
const emitter = process;

/** @type {() => SignalRecord} */
function startRecord() {
  // These runtimes only imitate Node's listeners, so assume a signal. Deno runs a prepended one last.
  if (IS_BUN_OR_DENO) return { wasReceived: true };

  const record = { wasReceived: false };
  const onSignal = () => { record.wasReceived = true; };
  const placeListener = (/** @type {string} */ signal) => {
    const listeners = emitter.listeners(signal);
    const isNeeded = !record.wasReceived && listeners.some((listener) => listener !== onSignal);
    if (isNeeded && listeners[0] === onSignal) return;
    if (listeners.includes(onSignal)) emitter.off(signal, onSignal);
    if (isNeeded) emitter.prependOnceListener(signal, onSignal);
  };

  emitter.on("newListener", (event) => {
    // The listener is added only after this event.
    if (STOP_SIGNALS.includes(event)) Promise.resolve(event).then(placeListener);
  });
  emitter.on("removeListener", (event) => {
    if (STOP_SIGNALS.includes(event) && emitter.listeners(event).every((listener) => listener === onSignal)) placeListener(event);
  });
  STOP_SIGNALS.forEach(placeListener);
  return record;
}

/** Returns the record of the signals since the first call. */
export const watchStopSignals = () => (emitter[RECORD] ??= startRecord());
