// The lease clock keeps running while the host is suspended, so leases expire on time.

import assert from "node:assert/strict";
import fs from "node:fs";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";

import { Timers } from "../lib/timers.js";
import { Clock } from "../lib/clock.js";
import { Deadline, nextCell } from "../lib/deadline.js";
import { granted } from "./mock.js";
import { Program, mock } from "./support.js";

/** Returns fake clocks that the test controls. `inexact` is how much `uptime` under-reports. */
function machine() {
  const state = { awake: 5_000, suspended: 700, inexact: 0, stopsOnSuspend: true };
  const read = {
    stopsOnSuspend: true,
    awake: () => state.awake,
    wall: () => state.awake + state.suspended,
    uptime: () => Math.floor((state.awake + state.suspended) / 10) * 10 - state.inexact,
  };
  return { state, read };
}

test("suspended time is never under-counted and is shared by all threads", () => {
  const { state, read } = machine();
  const one = new Clock(undefined, read);
  const other = new Clock(one.shared, read);
  const began = one.now();
  state.awake += 1_003;
  assert.equal(one.now() - began, 1_003);
  for (const [suspended, inexact] of [[5_000, 0], [70_000, 9], [3_600_000, 4]]) {
    const before = other.now();
    Object.assign(state, { suspended: state.suspended + suspended, inexact });
    const passed = one.now() - before;
    assert(passed >= suspended - 20 && passed <= suspended + 60, `${passed}`);
    assert.equal(other.now(), one.now());
  }
  const total = one.now() - began - 1_003;
  assert(total >= 3_675_000, `${total}`);
});

test("the clock is monotonic and does not mistake noise for a suspend", () => {
  const { state, read } = machine();
  const clock = new Clock(undefined, read);
  let last = clock.now();
  for (let step = 0; step < 2_000; step++) {
    state.awake += (step * 7) % 13;
    state.inexact = (step * 31) % 10;
    const now = clock.now();
    assert(now >= last);
    last = now;
  }
  assert.equal(clock.suspended, 0);
});

test("the uptime is read rarely, but a suspend that the wall clock hides is still found", () => {
  const { state, read } = machine();
  let readings = 0;
  const clock = new Clock(undefined, { ...read, wall: () => 0, uptime: () => { readings++; return read.uptime(); } });
  readings = 0;
  for (let step = 0; step < 40; step++, state.awake++) clock.now();
  assert.equal(readings, 1);
  state.suspended += 5_000;
  state.awake += 10;
  assert(clock.suspended >= 5_000);
});

test("a lease that expired during a suspend is lost, and its timer fires", async () => {
  const { state, read } = machine();
  const clock = new Clock(undefined, read);
  const deadline = Deadline.from(clock, 100, clock.now() + 600_000, nextCell());
  const alarm = new Promise((resolve) => { new Timers(clock).at(deadline.lostAt, resolve); });
  assert(!deadline.isLost && deadline.left > 599_000);
  state.suspended += 700_000;
  assert(deadline.isLost && deadline.left === 0);
  deadline.extend(clock.now() + 600_000);
  assert(deadline.isLost, "a lost lease must stay lost");
  await alarm;
});

test("a program is notified of its lost lease after a suspend", { skip: process.platform !== "linux" }, async (t) => {
  const proxy = await mock(t, { Acquire: () => granted({ validity: "60s" }) });
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "redlockd-"));
  t.after(() => fs.rmSync(folder, { recursive: true }));
  const [file, suspended] = [path.join(folder, "machine.cjs"), path.join(folder, "suspended")];
  // Makes `os.uptime()` jump ahead by an hour once the marker file exists, in every thread.
  fs.writeFileSync(file, `
    const fs = require("node:fs");
    const os = require("node:os");
    const uptime = os.uptime;
    os.uptime = () => uptime() + (fs.existsSync(${JSON.stringify(suspended)}) ? 3600 : 0);
    const threads = require("node:worker_threads");
    threads.Worker = class extends threads.Worker {
      constructor(source, options) { super(source, { ...options, execArgv: ["--require", __filename] }); }
    };
  `);
  const program = new Program(t, process.execPath, ["--input-type=module", "--eval", `
    import { lock } from ${JSON.stringify(new URL("../index.js", import.meta.url))};
    const lease = await lock("a", { ttl: 60_000 });
    console.log("held", lease.isValid);
    lease.signal.addEventListener("abort", () => { console.log("lost", lease.isValid, lease.signal.reason.validFor); process.exit(); });
    setInterval(() => {}, 1_000);
  `], { REDLOCKD_SERVER: proxy.url, NODE_OPTIONS: `--require ${file}` });
  await program.line("a lease", (line) => line === "held true");
  fs.writeFileSync(suspended, "");
  await program.line("its loss", (line) => line === "lost false 0");
  assert.equal(proxy.callsTo("Renew").length, 0);
});
