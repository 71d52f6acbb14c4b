// Which requests are reset when the client gives them up, so that the kernel cannot deliver them later.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Unavailable } from "../index.js";
import { DEFAULT_HANDLERS, HANG, granted } from "./mock.js";
import { TRANSPORTS, client, mock, script, until, wasReset } from "./support.js";

/** Handlers that never respond for a lock whose name starts with "silent". */
const SILENT_ACQUIRE = { Acquire: ({ name }) => (name.startsWith("silent") ? HANG : granted({ lockId: name })) };
const SILENT_RELEASE = {
  Acquire: ({ name }) => granted({ lockId: name }),
  Release: ({ lockId }) => (lockId.startsWith("silent") ? HANG : DEFAULT_HANDLERS.Release()),
};
const WARM_UP = `await (await import(${JSON.stringify(new URL("direct.js", import.meta.url))})).warmUp(client);`;
const LOCK_MANY = 'Array.from({ length: 20 }, (_, number) => client.lock("silent" + number))';

const isSilent = ({ message }) => (message.name ?? message.lockId)?.startsWith("silent");

for (const [transport, start] of Object.entries(TRANSPORTS)) {
  describe(`over ${transport}`, { concurrency: 3 }, () => {
    test("a revocation is reset by the time that it fails", async (t) => {
      const [proxy, options] = await start(t, { Revoke: () => HANG });

      await assert.rejects(client([proxy], options).forceRelease("a"), Unavailable);

      assert.equal(await wasReset(proxy.callsTo("Revoke")[0]), true);
    });

    for (const [name, handlers, code, isReset] of [
      ["an acquire", SILENT_ACQUIRE, 'client.lock("silent").catch(() => {});', true],
      ["batched acquires", SILENT_ACQUIRE, `Promise.allSettled(${LOCK_MANY});`, true],
      ["a direct acquire", SILENT_ACQUIRE, `${WARM_UP} client.lock("silent").catch(() => {});`, true],
      ["a renewal", { ...SILENT_RELEASE, Renew: () => HANG }, 'await client.lock("silent", { ttl: 600 });', true],
      ["a release", SILENT_RELEASE, '(await client.lock("silent")).release();', false],
      ["batched releases", SILENT_RELEASE, `for (const lease of await Promise.all(${LOCK_MANY})) lease.release();`, false],
      ["a direct release", SILENT_RELEASE, `${WARM_UP} (await client.lock("silent")).release();`, false],
    ]) {
      test(`an exit ${isReset ? "resets" : "does not reset"} ${name}`, async (t) => {
        const [proxy, options] = await start(t, handlers);
        const program = script(t, proxy, `
          const client = new redlockd.Client(${JSON.stringify(options)});
          process.stdin.resume().on("end", () => process.exit());
          ${code}
        `);
        const method = handlers === SILENT_ACQUIRE ? "Acquire" : isReset ? "Renew" : "Release";
        await until("the request", () => proxy.callsTo(method).some(isSilent));

        program.child.stdin.end();

        assert.equal(await program.ended, 0);
        assert.equal(await wasReset(proxy.callsTo(method).find(isSilent)), isReset);
      });
    }

    test("`close` resets an acquire that has moved to the next proxy", async (t) => {
      const [proxy, options] = await start(t, SILENT_ACQUIRE);
      const locks = client([proxy, await mock(t)], options);
      await locks.using("silent", () => {});

      await locks.close();

      assert.equal(await wasReset(proxy.callsTo("Acquire")[0]), true);
    });
  });
}
