import assert from "node:assert/strict";
import { test } from "node:test";
import { Queue, Worker } from "narad";
import { Nodes } from "./support.mjs";

test("schedules", async (t) => {
  const { connection } = await Nodes.start(t, "1");
  const reports = new Queue("reports", { connection });
  await reports.create();

  await t.test("a run has the data and its time", async () => {
    await reports.setSchedule("often", { everyMs: 1_000, data: { kind: "sales" }, key: "k" });

    let run;
    const take = (job) => {
      run ??= job;
      void worker.close();
    };
    const worker = new Worker("reports", take, { connection });
    await worker.done;
    await reports.deleteSchedule("often");

    assert.deepEqual([run.data, run.key], [{ kind: "sales" }, "k"]);
    assert.equal(run.headers["narad-run-at-ms"] % 1_000, 0);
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
