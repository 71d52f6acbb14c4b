// Starts the worker thread with the program's permissions and `NODE_OPTIONS`, but without its preloads.

import { Worker } from "node:worker_threads";

import WORKER_SOURCE from "../generated/worker-source.cjs";
import { workerPermissionFlags } from "./permissions.js";

/** @import { Credentials } from "./types.js" */

/** The options that would load the program's code in the worker, or change how its own is loaded. */
const LOADER_OPTIONS = ["-r", "--require", "--import", "--loader", "--experimental-loader", "--input-type"];
/** One word of `NODE_OPTIONS`. Double quotes protect spaces, and contain backslash escapes. */
const WORD = /(?:[^ "]|"(?:\\.|[^"\\])*")+/gs;

/** @param {string} word */
const optionName = (word) => word.replaceAll('"', "").split("=")[0].replaceAll("_", "-");

/**
 * Removes the named options and their values from the text of `NODE_OPTIONS`.
 * @type {(options: string, names: string[]) => string}
 */
export function withoutOptions(options, names) {
  let current = "";
  const kept = options.match(WORD)?.filter((word) => {
    if (optionName(word).startsWith("-")) current = optionName(word);
    return !names.includes(current);
  });
  return kept?.join(" ") ?? "";
}

/** @type {(workerData: { servers: string[], credentials: Credentials, [setting: string]: unknown }) => Worker} */
export function startWorker(workerData) {
  const execArgv = workerPermissionFlags(workerData);
  let options = withoutOptions(process.env.NODE_OPTIONS ?? "", LOADER_OPTIONS);
  for (;;) {
    try {
      // The source is a string, because bundlers do not copy a worker's file. Do not inherit Node's
      // flags: those of a program run with `--eval` would break the worker.
      return new Worker(WORKER_SOURCE, { eval: true, name: "redlockd", workerData, execArgv, env: { ...process.env, NODE_OPTIONS: options } });
    } catch (error) {
      const { code, message } = /** @type {NodeJS.ErrnoException} */ (error);
      if (code !== "ERR_WORKER_INVALID_EXEC_ARGV" || !options) throw error;

      // Node rejects the options that already apply to the whole process. They differ between its
      // versions, and only the message names them.
      const accepted = withoutOptions(options, message.split(" ").map(optionName));
      options = accepted === options ? "" : accepted;
    }
  }
}
