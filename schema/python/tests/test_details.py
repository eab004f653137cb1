"""Stack traces of failed jobs, and finding those jobs."""

import asyncio
import builtins
import threading
import unittest

from support import Case, numbered
from test_reasons import Unprintable

import narad
from narad import Record
from narad._details import read_detail, trace_of

HAS_GROUPS = hasattr(builtins, "ExceptionGroup")


class Unreadable(Exception):
    def __getattribute__(self, _):
        raise SystemExit


def innermost(error):
    raise error


def ping(error, depth):
    """Two functions take turns, since Python folds a frame that repeats."""
    return pong(error, depth - 1) if depth else innermost(error)


def pong(error, depth):
    return ping(error, depth)


def raised(error, depth=0):
    try:
        ping(error, depth)
    except BaseException:
        return error


class Traces(unittest.TestCase):
    def test_a_long_trace_keeps_its_innermost_frames_and_its_message(self):
        for depth, message in (200, "no stock"), (0, "no stock\n" + "ö" * 9_000), (200, "no stock " + "ö" * 9_000):
            trace = trace_of(raised(ValueError(message), depth))
            self.assertRegex(trace, r"in innermost\n    raise error\nValueError: no stock")
            self.assertIn(len(trace.encode()), range(3_500, 4_097))

    @unittest.skipUnless(HAS_GROUPS, "needs Python 3.11")
    def test_a_large_group_shows_the_exception_of_its_reason(self):
        def trace(count):
            errors = [raised(KeyError(number)) for number in range(count)]
            return trace_of(raised(builtins.ExceptionGroup("tasks", [narad.Postpone(), *errors])))

        self.assertRegex(trace(2), "(?s)KeyError: 0.*KeyError: 1")
        self.assertRegex(trace(50), r"in innermost\n    raise error\nKeyError: 0$")

    def test_odd_exceptions_raise_nothing(self):
        circle = raised(OSError("\udcff\0"))
        circle.__cause__ = raised(KeyError())
        circle.__cause__.__cause__ = circle

        self.assertRegex(trace_of(circle), r"(?s)KeyError.*OSError: \\udcff\\x00$")
        self.assertIn("in innermost", trace_of(raised(Unprintable())))
        self.assertEqual([trace_of(Unreadable()), trace_of(KeyError("never raised"))], ["", ""])

    def test_a_long_text_keeps_both_ends(self):
        detail = read_detail(f"first{'ö' * 9_000}last")
        self.assertRegex(detail, r"^firstö+\n\[...\]\nö+last$")
        self.assertLessEqual(len(detail.encode()), 4_096)


class WithDeadLetters(Case):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.dead = await self.new_topic("dead")
        await self.client.alter_topic(self.topic, max_deliveries=2, retry_backoff="1h", dead_letter=self.dead)

    async def listed(self, topic, state, count):
        while len(jobs := (await self.client.jobs(topic, state)).jobs) < count:
            await asyncio.sleep(0.02)
        return sorted(jobs, key=lambda job: job.record.value)

    async def leased(self, records):
        await self.client.produce(self.topic, records)
        await self.until_settled()
        return await self.client.consume(self.topic, wait_ms=60_000)


class Details(WithDeadLetters):
    async def test_workers_send_the_trace_without_their_own_frames(self):
        def fail(delivery):
            innermost(narad.Reject("never") if delivery.record.value == b"1" else KeyError("ann"))

        async def fail_async(delivery):
            fail(delivery)

        async def check(work, stop, count):
            await self.client.produce(self.topic, numbered(2))
            with self.assertLogs("narad"):
                worker = asyncio.create_task(work)
                jobs = await self.listed(self.topic, "delayed", count) + await self.listed(self.dead, "ready", count)
                stop.set()
                await worker

            for job in jobs:
                self.assertRegex(job.detail, r"(?s)^Traceback.*in innermost.*(KeyError: 'ann'|Reject: never)$")
                self.assertRegex(job.detail.splitlines()[1], "test_details.py.*in fail")

        stop = asyncio.Event()
        await check(self.client.work(self.topic, fail_async, stop=stop), stop, 1)
        with narad.BlockingClient() as client:
            stop = threading.Event()
            await check(asyncio.to_thread(client.work, self.topic, fail, stop=stop), stop, 2)

    async def test_nack_and_reject_take_a_detail_or_derive_it(self):
        first, second, derived, silent, rejected = await self.leased(numbered(5))
        error = raised(KeyError())
        await asyncio.gather(
            self.client.nack(self.topic, [first], detail="one\ntwo"),
            self.client.nack(self.topic, [second], detail=b"\xff"),
            self.client.nack(self.topic, [derived], reason=error),
            self.client.nack(self.topic, [silent], reason=error, detail=""),
            self.client.reject(self.topic, [rejected], "never", detail=error),
        )

        jobs = await self.listed(self.topic, "delayed", 4) + await self.listed(self.dead, "ready", 1)
        self.assertEqual([job.detail for job in jobs], ["one\ntwo", "\\xff", trace_of(error), "", trace_of(error)])


class Listing(WithDeadLetters):
    async def test_a_dead_letter_is_listed_with_its_reason_until_it_fails_again(self):
        await self.client.reject(self.topic, await self.leased(numbered(1)), "no rate for cy")
        (job,) = await self.listed(self.dead, "ready", 1)
        self.assertEqual((job.reason, job.state), ("no rate for cy", "ready"))

        held = await self.client.consume(self.dead, wait_ms=60_000)
        self.assertEqual([job.state for job in (await self.client.jobs(self.dead, "in_flight")).jobs], ["in_flight"])

        await self.client.nack(self.dead, held, 3_600_000, reason="still none")
        self.assertEqual([job.reason for job in await self.listed(self.dead, "delayed", 1)], ["still none"])

    async def test_a_search_goes_through_all_states_page_by_page(self):
        records = [Record(b"Ann 0"), Record(b"bob 1"), Record(b"bob 2"), Record(b"ann 3")]
        _, failed, _, returned = await self.leased(records)
        await self.client.nack(self.topic, [failed], reason="ANN is away")
        await self.client.nack(self.topic, [returned], unread=True)

        def found(*search, **options):
            pages = [client.find_jobs(self.topic, *search, max_records=1, **options)]
            while token := pages[-1].nextPageToken:
                pages.append(client.find_jobs(self.topic, *search, max_records=1, page_token=token, **options))
            return [(job.offset, job.state) for page in pages for job in page.jobs]

        with narad.BlockingClient() as client:
            self.assertCountEqual(found("ann"), [(0, "in_flight"), (1, "delayed"), (3, "ready")])
            self.assertEqual(found("ann", state="ready"), [(3, "ready")])
            self.assertEqual([offset for offset, _ in found(newest=True)], [3, 2, 1, 0])
            self.assertRaisesRegex(TypeError, "search must be a str", found, b"ann")
