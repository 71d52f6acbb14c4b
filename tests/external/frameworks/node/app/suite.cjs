// The tests that both Jest and Vitest run. `timers` is `jest` or `vi`.

const { execFileSync } = require("node:child_process");

const TTL = 3_000;

module.exports = ({ test, expect, timers }, { Client, Contended }, { FakeService }) => {
  for (const hasFakeTimers of [false, true]) {
    test(`a lock is renewed while the event loop is blocked (fake timers: ${hasFakeTimers})`, async () => {
      const [one, other] = [new Client(), new Client({ owner: "other" })];
      if (hasFakeTimers) timers.useFakeTimers();
      try {
        const lock = await one.lock("suite", { ttl: TTL, wait: 30_000 });
        if (hasFakeTimers) timers.advanceTimersByTime(3_600_000);
        execFileSync("sleep", [String(TTL * 1.5 / 1000)]);
        expect(lock.isValid).toBe(true);
        await expect(other.lock("suite")).rejects.toBeInstanceOf(Contended);
        expect(await lock.release()).toBe(true);
      } finally {
        await Promise.all([one.close(), other.close()]);
        timers.useRealTimers();
      }
    }, 60_000);
  }

  test("the test double follows fake timers", async () => {
    timers.useFakeTimers();
    const service = new FakeService();
    await service.client().using("daily", { atMostEvery: 86_400_000 }, () => {});
    await expect(service.client().lock("daily")).rejects.toBeInstanceOf(Contended);
    timers.advanceTimersByTime(86_400_000);
    expect(service.isHeld("daily")).toBe(false);
    timers.useRealTimers();
  }, 60_000);
};
