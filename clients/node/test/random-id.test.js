// The source of request IDs.

import assert from "node:assert/strict";
import crypto from "node:crypto";
import fs from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { test } from "node:test";

import { randomId } from "../lib/random.js";

function replace(t, module, name, replacement) {
  const { mock } = t.mock.method(module, name, replacement);
  syncBuiltinESMExports();
  t.after(() => {
    mock.restore();
    syncBuiltinESMExports();
  });
}

test("IDs differ even if the generator of the process repeats its output", (t) => {
  replace(t, crypto, "randomFillSync", (buffer) => buffer.fill(7));
  assert.notEqual(randomId("hex"), randomId("hex"));
});

for (const [fault, readSync] of Object.entries({ "is denied": () => { throw new Error("EACCES"); }, "is mocked": () => undefined })) {
  test(`IDs differ if reading the random device ${fault}`, (t) => {
    replace(t, fs, "readSync", readSync);
    assert.notEqual(randomId("hex"), randomId("hex"));
  });
}
