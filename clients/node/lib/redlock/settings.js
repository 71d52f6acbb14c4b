// Validates the settings that the drop-in adds to those of node-redlock.

import { INTERNALS } from "../client.js";
import { Invalid, sanitize } from "../errors.js";
import { checkFlag } from "../options.js";
import { CUSTOM_SCRIPTS, warnAboutLaterStages } from "./refusals.js";

/** @import { Client } from "../client.js" */
/** @import { Stage } from "../../redlock.cjs" */

const STAGES = ["redis", "both", "redlockd"];
const NAMESPACE = /^[A-Za-z0-9._-]{1,64}$/;

/** @param {unknown} value */
const describe = (value) => (value ? `"${sanitize(value)}"` : "missing");

/**
 * Completes the settings from the environment, or throws `Invalid`.
 * @type {(settings: Record<string, any>, scripts: object) => { stage: Stage, namespace: string, client?: Client, bestEffortToken?: boolean }}
 */
export function migrationSettings(settings, scripts) {
  const { stage = process.env.REDLOCKD_STAGE?.trim(), namespace = process.env.REDLOCKD_NAMESPACE?.trim(), client, bestEffortToken } = settings;
  if (!STAGES.includes(stage)) {
    throw new Invalid(`the stage is ${describe(stage)}; set \`stage\` or REDLOCKD_STAGE to one of ${STAGES.join(", ")}`);
  }
  if (typeof namespace !== "string" || !NAMESPACE.test(namespace)) {
    throw new Invalid(`the namespace is ${describe(namespace)}; set \`namespace\` or REDLOCKD_NAMESPACE to 1 to 64 letters, digits, ".", "_" or "-"`);
  }
  if (client !== undefined && !client?.[INTERNALS]) throw new Invalid("`client` must be a redlockd client, such as `new Client()`");
  checkFlag("bestEffortToken", bestEffortToken);
  // The library ignores a script that is not a function.
  if (Object.values(scripts).some((script) => typeof script === "function")) {
    if (stage !== "redis") throw new Invalid(CUSTOM_SCRIPTS);
    warnAboutLaterStages(CUSTOM_SCRIPTS);
  }
  return { stage, namespace, client, bestEffortToken };
}
