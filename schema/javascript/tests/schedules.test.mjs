import assert from "node:assert/strict";
import { test } from "node:test";
import { Queue } from "narad";
import { Nodes } from "./support.mjs";

test("schedules", async (t) => {
  const { connection } = await Nodes.start(t, "1");
  const reports = new Queue("reports", { connection });
  await reports.create();

  await t.test("a schedule keeps its data and its interval", async () => {
    const options = { everyMs: 3_600_000, data: { kind: "sales" }, key: "k" };
    const made = await reports.setSchedule("hourly", options);
    await reports.deleteSchedule("hourly");

    assert.deepEqual([made.everyMs, made.data], [options.everyMs, options.data]);
  });

  await t.test("a schedule is set, paused, listed and deleted", async () => {
    const data = Buffer.from([255]);
    const made = await reports.setSchedule("yearly", { cron: "0 0 1 1 *", zone: "UTC", data });
    assert.deepEqual([made.data, made.nextRuns[0].getUTCMonth()], [data, 0]);

    const paused = await reports.pauseSchedule("yearly");
    assert.deepEqual([await reports.listSchedules(), paused.paused], [[paused], true]);
    assert.equal((await reports.pauseSchedule("yearly", false)).paused, false);

    assert.equal((await reports.deleteSchedule("yearly")).name, "yearly");
    assert.equal(await reports.deleteSchedule("yearly"), undefined);
  });

  await t.test("a wrong option is refused", async () => {
    const set = (options) => reports.setSchedule("wrong", { data: 1, ...options });

    await assert.rejects(set({ pattern: "* * * * *" }), /write cron/);
    await assert.rejects(set({ cron: "* * * * *", maxLateMs: Number.NaN }), RangeError);
    await assert.rejects(set({ cron: "daily" }), { code: "invalid" });
    await assert.rejects(reports.deleteSchedule("../pause"), TypeError);
    assert.deepEqual(await reports.listSchedules(), []);
  });
});
