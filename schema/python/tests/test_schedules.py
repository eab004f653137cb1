"""Periodic jobs."""

from datetime import timedelta

from support import Case

import narad


class Schedules(Case):
    async def test_a_schedule_keeps_its_job_and_its_interval(self):
        job = narad.Record(b"\xff", b"key", headers={"team": "billing"})
        made = await self.client.set_schedule(self.topic, "hourly", job, every=timedelta(hours=1))

        self.assertEqual((made.everyMs, made.job[:2], made.job.headers), (3_600_000, job[:2], job.headers))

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
