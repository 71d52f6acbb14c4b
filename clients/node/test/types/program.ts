// Typical usage of the client. `../../check` compiles this file to verify the type declarations.

import { setRunCoordinator } from "node-cron";
import * as redlockd from "redlockd";
import { Client, Contended, Lease, Lost, RedlockdError } from "redlockd";
import { RedlockdCoordinator } from "redlockd/node-cron";
import { FakeService } from "redlockd/testing";

async function program(): Promise<void> {
  const lock: Lease = await redlockd.lock("orders/42", { ttl: 10_000, wait: Infinity, signal: new AbortController().signal });
  const token: number = lock.token;
  const held: boolean = await lock.release({ failed: !lock.isValid });
  const client = new Client({ servers: ["unix:/run/redlockd.sock"], tokenFile: "token" });
  const length: number = await client.using("a", { atMostEvery: 60_000 }, async (lease) => `${lease.slot} ${token} ${held}`.length);
  await client.using("//a", { and: ["//b"], subtree: true, reason: "moves" }, () => redlockd.lock("c", { shared: true }));
  await redlockd.lead("a", { ttl: length }, (lease) => { lease.signal.throwIfAborted(); });
  const owner: string | null = await redlockd.leader("a");
  setRunCoordinator(new RedlockdCoordinator(client));
  await using maybe = await new FakeService().client().tryLock(owner ?? "", { atMostFor: 60_000 });
  if (maybe) await (await client.attach(await maybe.detach(), { ttl: 5_000 })).downgrade();
  const ship = client.wrap((id: number) => `orders/${id}`, { reentrant: true }, (lease, id) => lease.token + id);
  (await ship(42)).toFixed();
  // @ts-expect-error a wrapped function keeps its parameter types
  await ship("42");
  (await redlockd.using("a", (lease) => lease.token)).toFixed();
  (await client.wrap("a", (lease, id: number) => lease.token + id)(42)).toFixed();
  await client.lead("a", (lease) => lease.signal);
  await client[Symbol.asyncDispose]();
}

program().catch((error: unknown) => {
  if (!(error instanceof RedlockdError)) throw error;
  const detail: string | number = error instanceof Contended ? error.lockName + error.owner : error instanceof Lost ? error.validFor : "";
  return detail;
});

// @ts-expect-error the work is missing
redlockd.using("a", {});
// @ts-expect-error a duration must be a number
redlockd.lock("a", { ttl: "10s" });
// @ts-expect-error unknown option
redlockd.lock("a", { at_most_every: 1 });
// @ts-expect-error `and` must be an array
redlockd.lock("a", { and: "b" });
// @ts-expect-error `lead` does not accept `wait`
redlockd.lead("a", { wait: 1 }, () => {});
// @ts-expect-error `lock` has no block that could be re-entered
redlockd.lock("a", { reentrant: true });
// @ts-expect-error the address belongs in `servers`
new Client("http://host:50051");
// @ts-expect-error `name` is read-only
redlockd.lock("a").then((lock) => { lock.name = "b"; });

export async function tokens(client: Client, isOptional: boolean, untyped: any, required: redlockd.LockOptions): Promise<number[]> {
  const options = { ttl: 10_000, bestEffortToken: true };
  const optional: redlockd.TokenOptions = {};
  // @ts-expect-error the token may be null
  (await client.lock("a", { bestEffortToken: true })).token.toFixed();
  // @ts-expect-error the token may be null
  (await client.tryLock("a", { bestEffortToken: isOptional }))?.token.toFixed();
  // @ts-expect-error the token may be null
  (await client.attach("id", optional)).token.toFixed();
  // @ts-expect-error the token may be null
  await redlockd.using("a", options, ({ token }) => token.toFixed());
  // @ts-expect-error the token may be null
  await client.lead("a", options, ({ token }) => token.toFixed());
  // @ts-expect-error the work requires a token
  client.wrap("a", options, (lease: Lease) => lease.token);
  // @ts-expect-error the token may be null
  new RedlockdCoordinator(client, { bestEffortToken: true }).lease({ date: new Date() })?.token.toFixed();
  // @ts-expect-error the option is a boolean
  await client.lock("a", { bestEffortToken: "yes" });

  const inferred: Awaited<ReturnType<Client["lock"]>> = await client.lock("a", untyped);
  const leases = [inferred, await client.lock("a", required), await client.lock("a", { bestEffortToken: false })];
  return [...leases.map(({ token }) => token), await client.using<number>("a", required, ({ token }) => token)];
}

/** A subclass, a wrapper and a stub need not know about `bestEffortToken`. */
export class Logged extends Client {
  override lock(name: string, options?: redlockd.LockOptions): Promise<Lease> {
    return super.lock(name, options);
  }
}
export const forward = (...args: Parameters<Client["lock"]>): Promise<Lease> => redlockd.lock(...args);
export const run = (options: Parameters<Client["using"]>[1]) => redlockd.using("a", options, ({ token }) => token.toFixed());
export const stub = (lease: Lease): Pick<Client, "lock"> => ({ lock: async () => lease });
