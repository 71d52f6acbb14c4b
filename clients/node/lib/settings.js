// Validates the options of a client and completes them from the environment.

import os from "node:os";

import { address } from "./address.js";
import { Invalid } from "./errors.js";
import { checkFlag, checkKeys } from "./options.js";

/** @import { ClientOptions } from "../index.cjs" */
/** @import { Credentials } from "./types.js" */

const DEFAULT_SERVER = "http://127.0.0.1:50051";
const EXAMPLE = '{ servers: ["http://host:50051"] }';
const MAX_OWNER_BYTES = 128;
/** The environment variable for each credential. The command line reads the same variables. */
const CREDENTIAL_VARIABLES = {
  caFile: "REDLOCKD_CA_FILE",
  certFile: "REDLOCKD_CERT_FILE",
  keyFile: "REDLOCKD_KEY_FILE",
  tokenFile: "REDLOCKD_TOKEN_FILE",
  serverName: "REDLOCKD_SERVER_NAME",
};
const CLIENT_OPTIONS = ["servers", ...Object.keys(CREDENTIAL_VARIABLES), "owner", "onRenewalError", "batching"];

function user() {
  try {
    return os.userInfo().username;
  } catch {
    // Containers often run under a user ID that has no name.
    return "unknown";
  }
}

/** Returns `label` and `suffix` as a valid owner label. Only `label` is cleaned and truncated. */
export function ownerLabel(/** @type {string} */ label, suffix = "") {
  if (label.length + suffix.length <= MAX_OWNER_BYTES && /^[ -:<-~]*$/.test(label)) return label + suffix;
  const bytes = Buffer.from(label.replace(/[\p{C};]/gu, ""));
  return bytes.subarray(0, MAX_OWNER_BYTES - suffix.length).toString().replace(/\ufffd+$/, "") + suffix;
}

export const defaultOwner = () => ownerLabel(`${user()}@${os.hostname()}:${process.pid}`);

/** @type {(list: string | undefined) => string[]} */
function serversFromVariable(list) {
  if (!list?.trim()) return [DEFAULT_SERVER];
  const servers = list.split(",").filter((server) => server.trim());
  if (servers.length === 0) throw new Invalid("REDLOCKD_SERVER contains no address; set it to a URL such as http://host:50051");
  return servers;
}

/**
 * Returns the settings of a client, or throws `Invalid`. The environment is used only if `servers`
 * is absent, so that its credentials are never sent to a proxy that the program chose itself.
 *
 * @param {ClientOptions} options
 * @param {NodeJS.ProcessEnv} env
 */
export function clientSettings(options, env) {
  checkKeys(options, CLIENT_OPTIONS, EXAMPLE);
  const { servers = serversFromVariable(env.REDLOCKD_SERVER), owner, onRenewalError, batching } = options;
  if (!Array.isArray(servers) || servers.length === 0 || servers.some((server) => typeof server !== "string")) {
    throw new Invalid(`servers must be an array of one or more addresses, as in ${EXAMPLE}`);
  }
  if (onRenewalError !== undefined && typeof onRenewalError !== "function") throw new Invalid("onRenewalError must be a function");
  checkFlag("batching", batching);
  /** @type {Credentials} */
  const credentials = {};
  for (const key of /** @type {(keyof Credentials)[]} */ (Object.keys(CREDENTIAL_VARIABLES))) {
    credentials[key] = options[key] ?? (options.servers ? undefined : env[CREDENTIAL_VARIABLES[key]]);
  }
  if (!credentials.certFile !== !credentials.keyFile) throw new Invalid("a client certificate requires both certFile and keyFile");
  return { servers: servers.map((server) => address(server, credentials)), credentials, owner: owner ?? defaultOwner(), onRenewalError, batching };
}
