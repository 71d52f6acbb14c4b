// Records whether the process has received a signal that asks it to stop, without changing its reaction.
//
// A listener disables a signal's default action. This one therefore exists only beside a listener of
// the program. It runs first and removes itself, because libraries count the listeners to decide
// whether to raise the signal again.

import { IS_BUN_OR_DENO } from "./runtime.js";

/** @import { EventEmitter } from "node:events" */

/** The signals with which terminals and supervisors stop a program. nodemon sends SIGUSR2. */
const STOP_SIGNALS = ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR2", "SIGBREAK"];
/** The stop signals that some programs survive, because they use them to reload. */
const RELOAD_SIGNALS = ["SIGHUP", "SIGUSR2"];
/** The key of the one watcher per process. Two would mistake each other's listeners for the program's. */
const WATCHER = Symbol.for("redlockd.stopSignals");

/** @typedef {{ wasReceived: boolean }} SignalRecord */

/** @type {EventEmitter & { [WATCHER]?: () => SignalRecord }} */
const emitter = process;

/** @type {() => () => SignalRecord} */
function startWatcher() {
  // These runtimes only imitate Node's listeners, so assume a signal. Deno runs a prepended one last.
  if (IS_BUN_OR_DENO) return () => ({ wasReceived: true });

  let record = { wasReceived: false };
  let isStopping = false;
  const onSignal = (/** @type {string} */ signal) => {
    record.wasReceived = true;
    isStopping ||= !RELOAD_SIGNALS.includes(signal);
  };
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

  return () => {
    if (record.wasReceived && !isStopping) {
      record = { wasReceived: false };
      STOP_SIGNALS.forEach(placeListener);
    }
    return record;
  };
}

/** Returns the record of the signals since the first call, without earlier reload signals. */
export const watchStopSignals = () => (emitter[WATCHER] ??= startWatcher())();
