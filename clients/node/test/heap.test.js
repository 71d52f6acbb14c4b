// The heap that orders timers and renewals.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Heap } from "../lib/heap.js";
import { seededRandom } from "./random.js";

test("the heap matches a list under random additions and repeated removals", () => {
  for (let seed = 1; seed <= 20; seed++) {
    const random = seededRandom(seed);
    const [heap, entries, expected] = [new Heap(), [], new Map()];
    for (let step = 0; step < 500; step++) {
      const action = expected.size === 0 ? 0 : random(5);
      if (action < 3) {
        entries.push(heap.add(random(100), step));
        expected.set(step, entries.at(-1).key);
      } else if (action === 3) {
        const entry = entries[random(entries.length)];
        heap.remove(entry);
        expected.delete(entry.value);
      } else {
        const value = heap.pop();
        assert.equal(expected.get(value), Math.min(...expected.values()), `seed ${seed}`);
        expected.delete(value);
      }
      assert.equal(heap.minKey, Math.min(...expected.values()), `seed ${seed}`);
    }
  }
});
