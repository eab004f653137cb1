"""Forks, signals, threads and the end of the process."""

import asyncio
import itertools
import logging
import signal
import threading
from unittest import mock

from support import PROGRAMS, Case, numbered, until

import narad


class Forks(Case):
    async def test_children_of_a_handler(self):
        async def check(kind):
            topic = await self.new_topic(kind, numbered(5))
            program = await self.start(PROGRAMS / "forks.py", kind, topic)
            errors = await program.ended(0)
            self.assertEqual(program.output, "ended\n")
            self.assertEqual((errors.count("Traceback"), errors.count("KeyError: 'of the child'")), (1, 1), errors)
            self.assertEqual(await self.frontier(topic), 5)

        await asyncio.gather(*map(check, ("plain", "asyncio", "event")))

    async def test_children_leave_the_parents_calls_alone(self):
        program = await self.start(PROGRAMS / "fork_in_calls.py", self.topic)
        self.assertNotRegex(await program.ended(0), r"c\+\+")


class Stops(Case):
    async def begun(self, kind, name, **environment):
        topic = await self.new_topic(f"{kind}-{name}", numbered(1))
        program = await self.start(PROGRAMS / "stops.py", kind, topic, **environment)
        self.assertEqual(await program.line(), "begun")
        return program, topic

    async def test_a_signal_waits_for_no_absent_node(self):
        # The client would try for ten minutes, and the lease lasts as long.
        async def check(kind, trouble):
            relay = await self.start_relay()
            program, _ = await self.begun(kind, trouble, NARAD_SERVER=relay.address)
            getattr(relay, trouble)()
            program.say("go on")
            self.assertEqual(await program.line(), "held")
            program.process.terminate()
            self.assertRegex(await program.ended(0), "/0@0 is not settled.*did not answer in time")

        await asyncio.gather(*itertools.starmap(check, itertools.product(("plain", "asyncio"), ("refuse", "silence"))))

    async def test_a_second_signal_waits_for_no_handler(self):
        async def check(kind, number):
            program, topic = await self.begun(kind, number.name)
            program.say("until signalled")
            program.process.send_signal(number)
            self.assertEqual(await program.line(), "signalled")
            program.process.send_signal(number)
            if (kind, number) == ("asyncio", signal.SIGINT):
                await asyncio.sleep(0.2)  # `asyncio.run` may take one more to interrupt a handler that blocks it
                if program.process.returncode is None:
                    program.process.send_signal(number)
            await program.ended(-number)
            self.assertEqual(await self.frontier(topic), 0)

        cases = itertools.product(("plain", "asyncio"), (signal.SIGINT, signal.SIGTERM))
        await asyncio.gather(*itertools.starmap(check, cases))

    async def test_a_worker_outlives_the_main_thread(self):
        for kind in ("thread", "daemon"):
            program, topic = await self.begun(kind, "late")
            if kind == "daemon":
                program.process.send_signal(signal.SIGUSR1)
                self.assertEqual(await program.line(), "exiting")
            program.say("go on")
            self.assertEqual(await program.ended(0), "")
            self.assertEqual(await self.frontier(topic), 1)

    async def test_the_programs_handlers_stay(self):
        def own(*_):
            pass

        async def handle(_):
            signal.signal(signal.SIGINT, own)
            raise SystemExit

        for number in (signal.SIGINT, signal.SIGTERM):
            self.addCleanup(signal.signal, number, signal.getsignal(number))
        signal.signal(signal.SIGTERM, own)
        await self.client.produce(self.topic, numbered(2))
        with narad.BlockingClient() as client, self.assertLogs("narad"):
            with self.assertRaisesRegex(ValueError, "pass an event"):
                await asyncio.to_thread(client.work, self.topic, print)
            client.work(self.topic, lambda _: signal.raise_signal(signal.SIGTERM))  # caught on the handler's thread
            await self.client.produce(self.topic, numbered(1))
            with self.assertRaises(SystemExit):
                await self.client.work(self.topic, handle)
        self.assertEqual([signal.getsignal(signal.SIGINT), signal.getsignal(signal.SIGTERM)], [own, own])

    async def test_an_ignored_signal_stays_ignored(self):
        async def handle(_):
            seen.append(signal.getsignal(signal.SIGINT))
            signal.raise_signal(signal.SIGTERM)

        seen = []
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.SIG_IGN))
        await self.client.produce(self.topic, numbered(1))
        await self.client.work(self.topic, handle)
        self.assertEqual(seen, [signal.SIG_IGN])

    async def test_a_stopping_worker_names_the_handlers_that_it_waits_for(self):
        async def handle(_):
            stop.set()
            await until(lambda: logs.output)

        stop = asyncio.Event()
        await self.client.produce(self.topic, numbered(1))
        with mock.patch("narad._worker.worker._STOP_REPORT_S", 0.01), self.assertLogs("narad") as logs:
            await self.client.work(self.topic, handle, stop=stop)
        self.assertIn(f"still run: 1, for {self.topic}/0@0", logs.output[0])

    async def test_a_wrong_kind_of_stop_is_refused(self):
        with self.assertRaisesRegex(TypeError, "asyncio.Event"):
            await self.client.work(self.topic, asyncio.sleep, stop=threading.Event())
        with narad.BlockingClient() as client, self.assertRaisesRegex(TypeError, "threading.Event"):
            client.work(self.topic, print, stop=True)

    async def test_a_log_handler_that_uses_the_client_is_refused(self):
        stop, refusals = threading.Event(), []

        def ship(_):
            stop.set()
            try:
                client.info()
            except RuntimeError as refusal:
                refusals.append(str(refusal))

        logging.getLogger("narad").addFilter(ship)
        self.addCleanup(logging.getLogger("narad").removeFilter, ship)
        with narad.BlockingClient() as client:
            client.produce(self.topic, numbered(1))
            client.work(self.topic, lambda _: 1 / 0, stop=stop)
        self.assertIn("its own thread", refusals[0])
