"""Periodic jobs."""

from datetime import timedelta

from support import Case

import narad


class Schedules(Case):
    async def test_a_run_has_the_job_and_its_time(self):
        job = narad.Record(b"\xff", b"key", headers={"team": "billing"})
        await self.client.set_schedule(self.topic, "often", job, every=timedelta(seconds=1))

        [run] = await self.client.consume(self.topic, 1, wait_ms=60_000)
        await self.client.delete_schedule(self.topic, "often")

        headers = dict(run.record.headers)
        self.assertEqual(int(headers.pop("narad-run-at-ms")) % 1_000, 0)
        self.assertEqual((run.record[:2], headers), (job[:2], {"team": b"billing", "narad-schedule": b"often"}))

    async def test_a_schedule_is_set_paused_listed_and_deleted(self):
        with narad.BlockingClient() as client:
            late = timedelta(minutes=10)
            made = client.set_schedule(
                self.topic, "nightly", narad.Record(b"a"), cron="30 2 1 1 *", zone="Europe/Berlin", max_late=late
            )
            self.assertEqual((len(made.nextRunsMs), made.maxLateMs, made.job.value), (3, 600_000, b"a"))

            paused = client.pause_schedule(self.topic, "nightly")
            self.assertEqual((client.list_schedules(self.topic), paused.paused), ([paused], True))
            self.assertFalse(client.pause_schedule(self.topic, "nightly", paused=False).paused)

            self.assertEqual(client.delete_schedule(self.topic, "nightly").name, "nightly")
            self.assertIsNone(client.delete_schedule(self.topic, "nightly"))

    async def test_a_wrong_timing_is_refused(self):
        for timing, error in [
            ({"every": 60}, TypeError),
            ({"cron": "* * * * *", "max_late": timedelta(0)}, ValueError),
            ({"cron": "daily"}, narad.NaradError),
            ({}, narad.NaradError),
        ]:
            with self.subTest(timing), self.assertRaises(error):
                await self.client.set_schedule(self.topic, "wrong", narad.Record(b""), **timing)

        self.assertEqual(await self.client.list_schedules(self.topic), [])
