"""How a job ends without an ack or a failure of its own: the time limit, postpone, reject and cancel."""

import asyncio
import builtins
import contextlib
import subprocess
import threading
from datetime import timedelta
from unittest import mock, skipUnless

from support import Case, counting, numbered, until

import narad
from narad._errors import reason_of
from narad._worker.handlers import is_from_killed_child, unwrap_group
from narad._worker.time_limit import TimeLimit

SHORT = timedelta(milliseconds=100)

HUNG = """
import datetime, sys, threading, narad
stop = threading.Event()
def handle(delivery):
    stop.set() if delivery.deliveries > 1 else threading.Event().wait()
limit = datetime.timedelta(seconds=0.5)
narad.BlockingClient().work(sys.argv[1], handle, concurrency=2, retry_delay_ms=1, time_limit=limit, stop=stop)
"""


class WithOneJob(Case):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        await self.client.produce(self.topic, numbered(1))

    async def work_until_dead(self, handle, max_deliveries, **options):
        """Returns the dead letter's reason."""
        dead, stop = await self.new_topic("dead"), asyncio.Event()
        await self.client.alter_topic(self.topic, max_deliveries=max_deliveries, dead_letter=dead)
        with self.assertLogs("narad"):
            worker = asyncio.create_task(self.client.work(self.topic, handle, stop=stop, **options))
            (letter,) = await self.client.consume(dead, wait_ms=60_000)
            stop.set()
            await worker
        return letter.record.headers["narad.reason"]


class TimeLimits(WithOneJob):
    async def test_a_hung_handler_is_cancelled(self):
        seen = []

        async def handle(delivery):
            with contextlib.suppress(asyncio.CancelledError):  # a late return is no success
                await asyncio.Event().wait()
            seen.append((delivery.deliveries, delivery.lease_lost))

        for wrong, hint in [(5, "as in timedelta"), (timedelta(0), "timedelta above zero")]:
            with self.assertRaisesRegex(ValueError, hint):
                await self.client.work(self.topic, handle, time_limit=wrong)
        reason = await self.work_until_dead(handle, 2, time_limit=SHORT, retry_delay_ms=1)
        self.assertEqual((seen, reason), ([(1, True), (2, True)], b"ran longer than 100ms"))

    async def test_a_hung_thread_keeps_its_slot(self):
        go, stop, seen = threading.Event(), threading.Event(), []
        self.addCleanup(stop.set)

        def handle(delivery):
            seen.append(delivery.deliveries)
            stop.set() if go.is_set() else go.wait()

        self.patch("narad._worker.time_limit._HUNG_LIMITS", 1_000)  # a busy machine must not end the worker
        waiting = counting(TimeLimit, "wait_for_slot")
        with narad.BlockingClient() as client, self.assertLogs("narad") as logs, waiting as waits:
            options = {"time_limit": SHORT * 5, "retry_delay_ms": 1, "stop": stop}
            worker = asyncio.create_task(asyncio.to_thread(client.work, self.topic, handle, **options))
            await until(lambda: seen)
            await self.client.nack(self.topic, await self.client.consume(self.topic, wait_ms=20_000))
            await until(lambda: waits.called)
            self.assertEqual(seen, [1])
            go.set()
            await worker
        self.assertEqual(seen, [1, 3])
        self.assertIn("cannot be stopped", logs.output[0])

    async def test_a_hung_thread_lets_the_program_end(self):
        self.assertIn("ran longer", await (await self.start("-c", HUNG, self.topic)).ended(0))


class Outcomes(WithOneJob):
    async def test_a_refused_reject_counts_as_a_failure(self) -> None:
        stop, seen = asyncio.Event(), []

        async def handle(delivery: narad.Delivery) -> None:
            seen.append(delivery.deliveries)
            if len(seen) == 1:
                raise narad.Reject("never")
            stop.set()

        with self.assertLogs("narad") as logs:
            await self.client.work(self.topic, handle, retry_delay_ms=1, stop=stop)
        self.assertEqual(seen, [1, 2])
        self.assertRegex(logs.output[0], "cannot be rejected.*dead-letter")

    async def test_a_refused_postpone_leaves_the_job_unsettled(self) -> None:
        stop = asyncio.Event()

        async def handle(_: narad.Delivery) -> None:
            stop.set()
            raise narad.Postpone()

        refusal = narad.NaradError("refused", "the grant is gone")
        with self.assertLogs("narad") as logs, mock.patch.object(narad.Client, "postpone", side_effect=refusal):
            await self.client.work(self.topic, handle, stop=stop)
        self.assertRegex("".join(logs.output), "not settled.*the grant is gone")

    @skipUnless(hasattr(builtins, "ExceptionGroup"), "needs Python 3.11")
    async def test_a_group_of_one_outcome_is_that_outcome(self):
        def group(*errors):
            return builtins.ExceptionGroup("tasks", errors)

        short, long, never = narad.Postpone(SHORT), narad.Postpone(), narad.Reject("never")
        self.assertIs(unwrap_group(group(short, group(long, short))), long)
        later = narad.Retry(9, "later")
        self.assertIs(unwrap_group(group(narad.Retry(), group(later), narad.Retry(1))), later)
        self.assertTrue(is_from_killed_child(group(KeyError(), group(subprocess.CalledProcessError(-15, "convert")))))

        for mixed, reason in (group(short, never), "never"), (group(later, group(never, OSError())), "OSError"):
            self.assertIs(unwrap_group(mixed), mixed)
            self.assertEqual(reason_of(mixed), reason)

        outcomes = [group(short), group(group(never), narad.Reject("nor this"))]

        async def handle(delivery):
            raise outcomes.pop(0)

        self.assertEqual(await self.work_until_dead(handle, 1), b"never")

    @skipUnless(hasattr(asyncio, "TaskGroup"), "needs Python 3.11")
    async def test_the_reason_of_a_task_group_is_that_of_its_task(self):
        async def send():
            raise LookupError("no such customer")

        async def handle(_):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(send())

        self.assertEqual(await self.work_until_dead(handle, 1), b"LookupError: no such customer")

    async def test_a_delay_needs_a_unit(self):
        self.assertRaisesRegex(TypeError, "as in timedelta", narad.Postpone, 60)
        with self.assertRaisesRegex(TypeError, "as in timedelta"):
            await self.client.postpone(self.topic, [], 60)
        held = await self.client.consume(self.topic, wait_ms=20_000)
        self.assertEqual((len(held), await self.client.postpone(self.topic, held, -SHORT)), (1, []))

    async def test_a_purge_can_forget_ids(self):
        await self.client.produce(self.topic, numbered(1), dedup_id="a")
        for forget_ids in (False, True):
            await self.client.purge_topic(self.topic, forget_ids=forget_ids)
            (placed,) = await self.client.produce(self.topic, numbered(1), dedup_id="a")
            self.assertEqual(placed.duplicate, not forget_ids)


class Cancels(Case):
    settings = {"dedup_until_done": True}

    async def test_a_setting_that_cannot_keep_its_promise_is_logged(self):
        with self.assertLogs("narad", "WARNING") as logs:
            topic = await self.client.alter_topic(self.topic, feed_only=True)
        self.assertIn("does not cover children", topic.warnings[0])
        self.assertIn(topic.warnings[0], logs.output[0])

    async def test_a_cancel_says_what_it_found(self):
        with narad.BlockingClient(self.servers) as client:
            later = narad.Record(b"later", b"key", dedup_id=7, delay=timedelta(days=1))
            client.produce(self.topic, [later])
            self.assertTrue(client.produce(self.topic, [later])[0].duplicate)
            self.assertEqual(
                [client.cancel(self.topic, 7, key=key) for key in (None, b"key", b"key")], [None, "waiting", None]
            )
            client.produce(self.topic, [later._replace(delay=None)])
            held = client.consume(self.topic, wait_ms=20_000)
            self.assertEqual(client.cancel(self.topic, 7, key=b"key"), "running")
            self.assertEqual(client.postpone(self.topic, held, SHORT)[0][1].code, "staleLease")
