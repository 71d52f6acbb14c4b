// Installs the packed package outside the checkout and uses it directly and through esbuild.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import fs from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";

import { granted } from "./mock.js";
import { Program, folder, mock, until } from "./support.js";

const require = createRequire(import.meta.url);
const { buildSync } = require("esbuild");
const TSC = join(require.resolve("typescript/package.json"), "../bin/tsc");

/** The compiler options for each resolution mode of TypeScript, and the file extensions that suit it. */
const RESOLUTION_MODES = {
  "node16": [{ module: "node16" }, ["cts", "mts"]],
  "nodenext": [{ module: "nodenext" }, ["cts", "mts"]],
  "bundler": [{ module: "esnext", moduleResolution: "bundler" }, ["ts"]],
  "bundler, with the types of node-redlock": [{ module: "esnext", moduleResolution: "bundler", paths: { redlock: ["./node_modules/redlock/dist/index.d.ts"] } }, ["ts"]],
};

/** A program that takes a lock and blocks its event loop until standard input closes. */
const BODY = `redlockd.using("a", { ttl: 600 }, () => { fs.readFileSync(0); }).then(() => console.log("done"));`;
const SOURCES = {
  "import.mjs": `import fs from "node:fs"; import * as redlockd from "redlockd"; ${BODY}`,
  "require.cjs": `const fs = require("node:fs"), redlockd = require("redlockd"); ${BODY}`,
  "both.mjs": `
    import assert from "node:assert/strict";
    import { createRequire } from "node:module";
    const require = createRequire(import.meta.url);
    for (const entry of ["redlockd", "redlockd/node-cron", "redlockd/testing"]) {
      assert.deepEqual(Object.keys(require(entry)).sort(), Object.keys(await import(entry)));
    }
    assert.equal(require("redlockd").Contended, (await import("redlockd")).Contended);
  `,
  "drop-in.mjs": `
    import assert from "node:assert/strict";
    import { createRequire } from "node:module";
    import { FakeService } from "redlockd/testing";
    for (const load of [createRequire(import.meta.url), (name) => import(name)]) {
      const library = await load("redlock");
      const dropIn = await load("redlockd/redlock");
      assert.deepEqual(Object.keys(dropIn).sort(), [...Object.keys(library), "Redlock"].sort());
      const redlock = new dropIn.default([{}], { stage: "redlockd", namespace: "shop", client: new FakeService().client(), retryCount: 0 });
      assert(await redlock.acquire(["a"], 60_000) instanceof library.Lock);
      await assert.rejects(redlock.acquire(["a"], 60_000), library.ExecutionError);
    }
  `,
};

test("the installed package", async (t) => {
  const file = folder(t);
  const npm = (...args) => execFileSync("npm", [...args, "--silent", "--offline"], { cwd: file("."), encoding: "utf8" }).trim();
  fs.writeFileSync(file("package.json"), "{}");
  npm("install", "--no-audit", "--no-fund", `./${npm("pack", new URL("..", import.meta.url).pathname)}`);
  for (const [name, source] of Object.entries(SOURCES)) fs.writeFileSync(file(name), source);

  async function assertRenewsWhileBlocked(t, path) {
    const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }) });
    const program = new Program(t, process.execPath, [path], { REDLOCKD_SERVER: proxy.url });
    await until("renewals", () => proxy.callsTo("Renew").length >= 2);
    assert.deepEqual(program.lines, []);
    program.child.stdin.end();
    await program.line("the result", (line) => line === "done");
    assert.deepEqual([await program.ended, proxy.countDistinct("Release", "lockId")], [0, 1]);
  }

  await t.test("exports the same names and error classes to `import` and `require`", async (t) => {
    assert.equal(await new Program(t, process.execPath, [file("both.mjs")]).ended, 0);
  });
  await t.test("runs the first example of the README", async (t) => {
    fs.writeFileSync(file("readme.mjs"), /```js\n(.*?)```/s.exec(fs.readFileSync(file("node_modules/redlockd/README.md"), "utf8"))[1]);
    const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }) });
    assert.equal(await new Program(t, process.execPath, [file("readme.mjs")], { REDLOCKD_SERVER: proxy.url }).ended, 0);
  });
  await t.test("works from CommonJS", (t) => assertRenewsWhileBlocked(t, file("require.cjs")));

  for (const [entry, format] of [["import.mjs", "cjs"], ["import.mjs", "esm"], ["require.cjs", "cjs"]]) {
    await t.test(`works when esbuild bundles ${entry} as ${format}`, (t) => {
      const outfile = folder(t)(format === "esm" ? "bundle.mjs" : "bundle.cjs");
      const { warnings } = buildSync({ entryPoints: [file(entry)], outfile, format, platform: "node", bundle: true, minify: true, keepNames: true });
      assert.deepEqual(warnings, []);
      return assertRenewsWhileBlocked(t, outfile);
    });
  }

  await t.test("extends the copy of node-redlock that `import` or `require` loads", async (t) => {
    fs.symlinkSync(join(require.resolve("redlock"), "../../.."), file("node_modules/redlock"));
    assert.equal(await new Program(t, process.execPath, [file("drop-in.mjs")]).ended, 0);
  });

  for (const [mode, [options, extensions]] of Object.entries(RESOLUTION_MODES)) {
    await t.test(`has types under ${mode}`, () => {
      const files = extensions.map((extension) => `program.${extension}`);
      for (const name of files) fs.copyFileSync(new URL("types/installed.ts", import.meta.url), file(name));
      const typeRoots = [join(require.resolve("@types/node/package.json"), "../..")];
      const compilerOptions = { ...options, noEmit: true, strict: true, target: "es2022", lib: ["es2022"], typeRoots, types: ["node"] };
      fs.writeFileSync(file("tsconfig.json"), JSON.stringify({ compilerOptions, files }));

      const { status, stdout, stderr } = spawnSync(process.execPath, [TSC, "--project", file(".")], { encoding: "utf8" });
      assert.deepEqual([stdout + stderr, status], ["", 0]);
    });
  }
});
