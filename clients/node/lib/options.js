// What callers ask for, checked as far as JavaScript lets them get it wrong. Bounds are the proxy's business: it names them.

import os from "node:os";

import { Invalid, visible } from "./errors.js";

const DEFAULTS = { ttl: 10_000, wait: 0, slots: 1, atMostEvery: 0, notice: undefined };
const KNOWN = ["ttl", "wait", "owner", "shared", "and", "subtree", "slots", "atMostEvery", "notice", "reason", "signal"];
/** What clocks of nodes may be corrected by while others are kept out. */
const CLOCKS = 20;
const LONGEST_OWNER = 128;

function check(name, options) {
  if (typeof name !== "string") throw new Invalid("the name of a lock is a text");
  const unknown = Object.keys(options).find((key) => !KNOWN.includes(key));
  if (unknown) throw new Invalid(`${visible(unknown)} is no option: there are ${KNOWN.join(", ")}`);
  for (const key of ["ttl", "wait", "atMostEvery", "notice"]) {
    const value = options[key];
    const isTime = typeof value === "number" && value >= 0 && (value < Infinity || key === "wait");
    if (value !== undefined && !isTime) throw new Invalid(`${key} has to be a number of milliseconds`);
  }
  // Proxies would refuse only the release, and the lock would stay taken.
  if (options.atMostEvery && (options.shared || options.and?.length || options.subtree)) {
    throw new Invalid("atMostEvery is for one name that one caller has alone: not with shared, and or subtree");
  }
}

/** A request for a lock, as the worker takes it. */
export function wish(name, options, owner) {
  check(name, options);
  const given = Object.fromEntries(Object.entries(options).filter(([key, value]) => value !== undefined && key !== "signal"));
  const wish = { name, owner, ...DEFAULTS, ...given };
  const notice = Math.min(wish.notice ?? Math.min(wish.ttl / 20, 500), wish.ttl / 2);
  // Also if this program dies, others are kept out for so long, on clocks that run apart.
  const firstTtl = wish.atMostEvery && Math.max(wish.ttl, Math.ceil(wish.atMostEvery * 1.01 + CLOCKS));
  return { ...wish, notice, firstTtl: firstTtl || wish.ttl };
}

function user() {
  try {
    return os.userInfo().username;
  } catch {
    // Containers run as users that have no name.
    return "unknown";
  }
}

/** `user@host:pid`, as it is allowed to be. */
export function defaultOwner() {
  const label = Buffer.from(`${user()}@${os.hostname()}:${process.pid}`.replace(/[\p{C};]/gu, ""));
  return label.subarray(0, LONGEST_OWNER).toString().replace(/\ufffd+$/, "");
}

/** Of `new Client()`: as for the command line of redlockd. */
export function fromEnvironment(env = process.env) {
  return {
    servers: env.REDLOCKD_SERVER?.split(",").filter((server) => server.trim()),
    caFile: env.REDLOCKD_CA_FILE,
    certFile: env.REDLOCKD_CERT_FILE,
    keyFile: env.REDLOCKD_KEY_FILE,
    tokenFile: env.REDLOCKD_TOKEN_FILE,
    serverName: env.REDLOCKD_SERVER_NAME,
  };
}
