// Keeps an earlier DNS answer from leading to another installation, which would grant any lock.
//
// Each response names its proxy's cluster IDs. A connection that was opened with an earlier answer
// sends them with every request, and a proxy that has none of them refuses it without executing it.
// The state of this module belongs to one client, because each client has its own worker thread.

import { isLookupPending, lastAnswer, lookUp, resolveHost } from "./lookup.js";

/** Whether any request of this thread has received a response other than a refusal. */
let hasResponse = false;
/**
 * The latest value of the header `redlock-cluster`, or `undefined` if none is known.
 * @type {string | undefined}
 */
let knownIds;
/**
 * The proxy of each host name that has refused a request, until that name serves one.
 * @type {Map<string, { ip?: string, ids?: string }>}
 */
const refusals = new Map();

/**
 * Returns the earlier answer that a connection may use. No cluster ID protects a client before its
 * first response, but an answer that arrived too late for its own connection must serve another.
 * @param {string} host
 */
function fallback(host) {
  const answer = lastAnswer(host);
  return hasResponse || !answer?.isUsed ? answer : undefined;
}

/**
 * Returns whether a new connection to a host can only wait for its pending lookup.
 * @param {string} host
 */
export const isWaitingForDns = (host) => isLookupPending(host) && !fallback(host);

/** The lookup and the cluster check of one connection. */
export class ClusterCheck {
  #host;
  #mayFallBack;
  #isEarlierAnswer = false;

  /**
   * @param {string} host empty for a Unix socket
   * @param {boolean} mayFallBack whether the connection may use an earlier DNS answer
   */
  constructor(host, mayFallBack) {
    this.#host = host;
    this.#mayFallBack = mayFallBack;
  }

  /**
   * Resolves to the addresses to which the connection may lead.
   * @param {() => boolean} isOpen returns whether the connection still needs them
   */
  async resolve(isOpen) {
    const { answer, isEarlier } = await resolveHost(this.#host, () => (this.#mayFallBack ? fallback(this.#host) : undefined));
    this.#isEarlierAnswer = isEarlier;
    answer.isUsed ||= isOpen();
    return answer.addresses;
  }

  /** The header line that the next request needs, with its line ending, or an empty string. */
  get header() {
    return this.#isEarlierAnswer && knownIds ? `redlock-if-cluster: ${knownIds}\r\n` : "";
  }

  /** @param {string | undefined} ids the cluster IDs in a response other than a refusal */
  onResponse(ids) {
    hasResponse = true;
    knownIds = ids ?? knownIds;
    refusals.delete(this.#host);
  }

  /**
   * Adopts the cluster IDs of a refusing proxy if a new lookup, however slow, still lists its address.
   * @type {(ip: string | undefined, ids: string | undefined) => Promise<void>}
   */
  async onRefusal(ip, ids) {
    refusals.set(this.#host, { ip, ids });
    const answer = await lookUp(this.#host).catch(() => undefined);
    const latest = refusals.get(this.#host);
    const isLatest = latest !== undefined && latest.ip === ip && latest.ids === ids;
    if (isLatest && answer?.addresses.some(({ address }) => address === ip)) knownIds = ids;
  }
}
