"""Every way in which a handler can end."""

import asyncio
import builtins
import concurrent.futures
import functools
import threading

from support import Case, numbered, until

import narad


class Odd(BaseException):
    pass


def groups(*errors):
    return [builtins.BaseExceptionGroup("several", errors)] if hasattr(builtins, "BaseExceptionGroup") else []


def generator(_):
    yield


async def async_generator(_):
    yield


async def coroutine(_):
    pass


async def forgets_await(delivery):
    return coroutine(delivery)


class Endings(Case):
    async def work(self, kind, topic, handle, enough=lambda: False, **options):
        """Runs a plain function in either client. Returns what `work` raises."""
        stop = asyncio.Event() if kind == "asyncio" else threading.Event()

        def plain(delivery):
            handle(delivery)
            if enough():
                stop.set()

        async def handler(delivery):
            plain(delivery)

        try:
            if kind == "asyncio":
                return await self.client.work(topic, handler, stop=stop, **options)
            with narad.BlockingClient() as client:
                return client.work(topic, plain, stop=stop, **options)
        except BaseException as error:
            return error

    async def test_failures_are_logged_and_retried(self):
        errors = [KeyError(), asyncio.CancelledError(), concurrent.futures.CancelledError(), asyncio.TimeoutError()]
        errors += [GeneratorExit(), StopIteration(), StopAsyncIteration(), Odd(), *groups(Odd(), KeyError())]
        done = []

        def handle(delivery):
            if delivery.deliveries == 1:
                raise errors[int(delivery.record.value)]
            done.append(delivery.deliveries)

        for kind in ("asyncio", "plain"):
            done.clear()
            topic = await self.new_topic(kind, numbered(len(errors)))
            options = {"visibility_ms": 3_600_000, "retry_delay_ms": 5}
            with self.assertLogs("narad") as logs:
                self.assertIsNone(await self.work(kind, topic, handle, lambda: len(done) == len(errors), **options))
            self.assertEqual([line.exc_info[1].__cause__ or line.exc_info[1] for line in logs.records], errors)
            self.assertTrue(all("failed in delivery 1: " in line for line in logs.output))
            self.assertEqual((done, await self.frontier(topic)), ([2] * len(errors), len(errors)))

    async def test_an_exit_gives_the_record_back_and_ends_the_worker(self):
        def handle(_):
            raise error

        await self.client.produce(self.topic, numbered(1))
        for kind in ("asyncio", "plain"):
            for error in (SystemExit(3), KeyboardInterrupt(), *groups(KeyError(), SystemExit())):
                with self.assertLogs("narad", "ERROR"):
                    options = {"concurrency": 2, "visibility_ms": 3_600_000, "retry_delay_ms": 0}
                    self.assertIs(await self.work(kind, self.topic, handle, **options), error)
        self.assertEqual(await self.frontier(), 0)

    async def test_an_exit_lets_other_handlers_finish(self):
        async def handle(delivery):
            if delivery.lease.offset == 1:
                raise SystemExit
            await until(lambda: logs.records)

        await self.client.produce(self.topic, numbered(2))
        with self.assertLogs("narad") as logs, self.assertRaises(SystemExit):
            await self.client.work(self.topic, handle, concurrency=2)
        self.assertEqual(await self.frontier(), 1)

    async def test_a_handler_whose_body_never_runs_acks_nothing(self):
        def hidden(function):
            return lambda delivery: function(delivery)

        await self.client.produce(self.topic, numbered(1))
        options = {"concurrency": 2, "visibility_ms": 3_600_000}
        with narad.BlockingClient() as client:
            for handler in (None, generator, async_generator, coroutine, functools.partial(coroutine)):
                self.assertRaises(TypeError, client.work, "absent", handler)
            for handler in map(hidden, (generator, async_generator, coroutine)):
                with self.assertLogs("narad"):
                    self.assertRaises(TypeError, client.work, self.topic, handler, **options)
        for handler in (str, generator, hidden(async_generator), forgets_await):
            with self.assertLogs("narad"), self.assertRaises(TypeError):
                await self.client.work(self.topic, handler, **options)
        # Only `str` and `forgets_await` have seen the record.
        self.assertEqual([one.deliveries for one in await self.client.consume(self.topic, wait_ms=60_000)], [3])

    async def test_a_cancelled_worker_gives_its_records_back(self):
        begun = []

        async def handle(delivery):
            begun.append(delivery)
            await asyncio.Future()

        await self.client.produce(self.topic, numbered(2))
        worker = asyncio.create_task(self.client.work(self.topic, handle, concurrency=2, visibility_ms=3_600_000))
        await until(lambda: len(begun) == 2)
        worker.cancel()
        with self.assertLogs("narad") as logs, self.assertRaises(asyncio.CancelledError):
            await worker
        self.assertIn("because of the stop: the worker was stopped", logs.output[0])
        self.assertEqual([one.lease_lost for one in begun], [True, True])
        for _ in begun:
            self.assertTrue(await self.client.consume(self.topic, 1, wait_ms=60_000))
