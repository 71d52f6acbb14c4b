// Runs the programs in `app` against real nodes. `./run` first installs them in `$PROJECT`.

import assert from "node:assert/strict";
import fs from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { cluster } from "../../../../clients/node/test/cluster.js";
import { Program, client, folder } from "../../../../clients/node/test/support.js";

const { PROJECT } = process.env;
const require = createRequire(path.join(PROJECT, "package.json"));
const entry = path.join(PROJECT, "app/server.mjs");
const CALLERS_PER_INSTANCE = 4;
const REQUESTS_PER_CALLER = 10;

/** Functions that bundle the application into the given file. */
const BUNDLERS = {
  esbuild: (outfile) => require("esbuild").build({ entryPoints: [entry], outfile, bundle: true, minify: true, platform: "node" }),
  async webpack(file) {
    const output = { path: path.dirname(file), filename: path.basename(file) };
    const stats = await promisify(require("webpack"))({ entry, output, mode: "production", target: "node" });
    const { errors, warnings } = stats.toJson();
    assert.deepEqual([...errors, ...warnings.filter(({ moduleName }) => moduleName?.includes("redlockd"))], []);
  },
};

/** Sends the requests of all callers to one instance. The first request blocks its event loop. */
async function sendRequests(instance) {
  const port = await instance.line("the port", () => true);
  await Promise.all(Array.from({ length: CALLERS_PER_INSTANCE }, async (_, caller) => {
    for (let request = 0; request < REQUESTS_PER_CALLER; request++) {
      const query = caller + request === 0 ? "?blocks" : "";
      assert.equal((await fetch(`http://127.0.0.1:${port}/orders/42${query}`, { method: "POST" })).status, 204);
    }
  }));
}

test("with three nodes and two proxies", async (t) => {
  const urls = (await cluster(t, 2)).map(({ url }) => url);

  for (const [name, bundle] of Object.entries(BUNDLERS)) {
    await t.test(`two Express instances bundled with ${name} exclude each other`, async (t) => {
      // The bundle runs outside the project, where it cannot load anything from `node_modules`.
      const file = folder(t);
      await bundle(file("server.cjs"));
      const start = (url) => new Program(t, process.execPath, [file("server.cjs")], { REDLOCKD_SERVER: url, JOURNAL: file("journal") });
      await Promise.all(urls.map(start).map(sendRequests));
      const journal = fs.readFileSync(file("journal"), "utf8").trim().split("\n");
      const tokens = [...new Set(journal.map((line) => Number(line.split(" ")[1])))].sort((a, b) => a - b);
      assert.equal(tokens.length, urls.length * CALLERS_PER_INSTANCE * REQUESTS_PER_CALLER);
      assert.deepEqual(journal, tokens.flatMap((token) => [`enter ${token}`, `exit ${token}`]));
    });
  }

  await t.test("another host can repeat a daily job that a NestJS shutdown interrupts", async (t) => {
    const readme = fs.readFileSync(path.join(PROJECT, "node_modules/redlockd/README.md"), "utf8");
    fs.writeFileSync(path.join(PROJECT, "app/locks.mjs"), /### NestJS.*?```js\n(.*?)```/s.exec(readme)[1]);
    const rival = client([{ url: urls[1] }]);
    const app = new Program(t, process.execPath, [path.join(PROJECT, "app/nest.mjs")], { REDLOCKD_SERVER: urls[0] });
    await app.line("the job", (line) => line === "working");
    assert.equal(await rival.tryLock("report"), null);

    app.child.kill("SIGTERM");
    await app.ended;
    assert.equal(await rival.using("report", () => "repeated"), "repeated");
  });

  const runners = [
    ["jest", "--rootDir", PROJECT, "--testRegex", "app/jest.test.cjs"],
    ["vitest", "run", "--root", PROJECT, "--pool", "forks", "vitest.test"],
    ["vitest", "run", "--root", PROJECT, "--pool", "threads", "vitest.test"],
  ];
  for (const [runner, ...args] of runners) {
    await t.test(`the client works under ${[runner, ...args.filter((arg) => ["forks", "threads"].includes(arg))].join(" with ")}`, async (t) => {
      const program = new Program(t, path.join(PROJECT, "node_modules/.bin", runner), args, { REDLOCKD_SERVER: urls.join(",") });
      assert.equal(await program.ended, 0, program.lines.join("\n"));
    });
  }
});
