"""The clients inside an application: its threads, event loops, signals and exit, and nodes that die while it idles."""

import ast
import asyncio
import gc
import logging
import sys
import threading
import unittest
from pathlib import Path
from unittest import mock

from support import CLUSTER, PROGRAMS, Case, numbered, run, until

import narad


class Loops(Case):
    async def test_threads_with_event_loops_of_their_own_share_a_client(self):
        def serve(name):
            together.wait()
            for _ in range(5):  # as a server that runs each async view in a new event loop
                asyncio.run(client.produce(self.topic, [narad.Record(name)]))

        client, together, names = self.connect(self.servers), threading.Barrier(4), [b"a", b"b", b"c", b"d"]
        await asyncio.gather(*(asyncio.to_thread(serve, name) for name in names))
        await client.info()
        self.assertCountEqual(await self.stored(), names * 5)
        self.assertEqual((len(client._states.by_loop), client.repeated), (1, {}))

    async def test_a_close_ends_the_calls_of_other_threads(self):
        client = self.connect(self.servers)
        poll = asyncio.create_task(asyncio.to_thread(asyncio.run, client.consume(self.topic, wait_ms=60_000)))
        await until(lambda: client._states.by_loop)
        client.close()
        with self.assertRaisesRegex(RuntimeError, "closed"):
            await poll

    async def test_a_call_goes_on_after_all_tasks_were_cancelled(self):
        await self.client.produce(self.topic, numbered(1), 0)
        before = asyncio.all_tasks()
        calls = [asyncio.create_task(self.client.produce(self.topic, numbered(1), 0)) for _ in range(2)]
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - before:  # the one that would send for both has not begun
            task.cancel()
        await asyncio.wait(calls)
        self.assertTrue(await self.client.produce(self.topic, numbered(1), 0))

    @unittest.skipUnless(hasattr(asyncio, "eager_task_factory"), "needs Python 3.12")
    async def test_eager_tasks(self):
        async def handle(delivery):
            if delivery.lease.offset == 19:
                stop.set()

        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        client, stop = self.connect(self.servers), asyncio.Event()
        await asyncio.gather(*(client.produce(self.topic, [one]) for one in numbered(20)))
        await client.work(self.topic, handle, concurrency=4, stop=stop)
        self.assertEqual(await self.frontier(), 20)

    async def test_only_spawn_makes_tasks_on_the_programs_event_loop(self):
        makers = set()
        for file in Path(narad.__file__).parent.rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
                if isinstance(node, ast.Attribute) and node.attr == "create_task":
                    makers.add(file.name)
        self.assertEqual(makers, {"waiting.py", "background.py"})


class Deadlines(Case):
    async def test_an_attempt_does_not_wait_for_a_whole_round_of_dials(self):
        relays = [await self.start_relay() for _ in range(4)]
        for relay in relays:
            relay.silence()

        client = self.connect([relay.address for relay in relays], call_s=0.5, give_up_s=0)
        with self.assertLogs("narad"), self.assertRaisesRegex(narad.NaradError, "no answer in time.*unavailable"):
            await client.info()
        self.assertEqual(relays[-1].swallowed, 0)

    async def test_a_host_name_needs_no_executor(self):
        # As in an exit function, or while the program's own work fills the executor.
        with mock.patch.object(asyncio.get_running_loop(), "run_in_executor", side_effect=RuntimeError):
            self.assertTrue(await self.connect([self.servers[0].replace("127.0.0.1", "localhost")]).info())

    async def test_a_caller_gives_up_on_a_thread_that_stands_still(self):
        # The caller holds a log handler's lock, as inside its `emit`, and the client's thread logs
        # there.
        handler = logging.Handler()
        handler.emit = id
        logging.getLogger("narad").addHandler(handler)
        self.addCleanup(logging.getLogger("narad").removeHandler, handler)

        relay = await self.start_relay()
        relay.refuse()
        client = narad.BlockingClient([relay.address], call_s=0.5, give_up_s=0.5)
        with handler.lock, self.assertRaisesRegex(narad.NaradError, "stood still.*timeout"):
            client.info()


class Ends(Case):
    async def test_a_client_that_nothing_refers_to_ends_its_connections(self):
        relay = await self.start_relay()
        await narad.Client([relay.address]).info()
        await asyncio.to_thread(lambda: narad.BlockingClient([relay.address]).info())
        kept = narad.Client([relay.address])
        await kept.info()

        gc.collect()
        await until(lambda: relay.ended == 2)
        await kept.info()
        self.assertEqual((relay.ended, kept.repeated), (2, {}))

    async def test_the_node_of_connected_outlives_its_client(self):
        relay = await self.start_relay()
        node = await narad.Client(self.servers).connected()
        await narad.Client([relay.address]).info()

        # Both clients are collected, and only the second one's connection may end.
        gc.collect()
        await until(lambda: relay.ended)
        self.assertTrue((await node.info()).info.id)

    async def test_the_client_works_in_every_exit_function(self):
        for use, by_thread in ("used", []), ("unused", []), ("thread", [b"thread"]):
            topic = await self.new_topic(use)
            program = await self.start(PROGRAMS / "exits.py", topic, use)
            self.assertEqual(await program.ended(0), "")

            await self.until_settled(topic)
            stored = [one.record.value async for one in self.client.replay(topic, 0)]
            self.assertEqual(stored, [b"late", b"early", *by_thread, b"buffer"])

    async def test_the_programs_objects_are_freed_at_the_end(self):
        # Through the log handler, a thread that lived on would keep this module's objects alive.
        program = """if True:
            import logging, os, narad
            class Quiet(logging.Handler):
                def emit(self, record):
                    pass
            class Last:
                def __del__(self, write=os.write):
                    write(1, b"freed")
            logging.getLogger("program").addHandler(Quiet())
            last = Last()
            last.client = narad.BlockingClient()
            last.client.info()
        """
        self.assertEqual(await run(sys.executable, "-c", program), "freed")

    async def test_a_call_while_the_interpreter_is_taken_down_is_refused(self):
        program = """if True:
            import os, narad
            class Last:
                def __del__(self, write=os.write):
                    try:
                        self.client.info()
                    except RuntimeError as refusal:
                        write(1, str(refusal).encode())
                    self.client.close()
            last = Last()
            last.client = narad.BlockingClient()
            last.client.info()
        """
        self.assertIn("make last calls in a function of atexit", await run(sys.executable, "-c", program))

    async def test_the_program_hears_of_a_signal_once_and_after_the_jobs(self):
        async def check(kind, events):
            topic = await self.new_topic(kind, numbered(1))
            program = await self.start(PROGRAMS / "signalled.py", kind, topic)
            await program.ended(0)
            self.assertEqual((program.output.strip(), await self.frontier(topic)), (events, 1), kind)

        await asyncio.gather(*(check(kind, "done heard") for kind in ("plain", "asyncio", "loop")))
        await asyncio.gather(check("none", "done"), check("default", "done"))


class Idle(Case):
    partitions = 3
    is_steady = False

    async def test_an_idle_client_leaves_a_dead_node_and_a_dead_owner(self):
        members = await self.client.members()
        away = next(member for member in members if member.role != "leader")
        others = [member.addr for member in members if member is not away]
        records = [narad.Record(bytes(1 << 19))] * 2  # an owner's whole turn

        # The first has only that node's address. The second talks to another, and sends it its
        # share.
        at_it, beside_it = narad.BlockingClient([away.addr]), self.connect(others)
        self.addCleanup(at_it.close)
        for _ in range(3):
            at_it.produce(self.topic, records)
            await beside_it.produce(self.topic, records)
        self.patch("narad._client.produce_router._MAX_AGE_S", 3_600)
        self.patch("narad._client.produce_router._STABLE_MAX_AGE_S", 3_600)

        await run(CLUSTER, "pause", away.id)
        try:
            await until(lambda: beside_it._channel.known_nodes.dead)
            await until(lambda: at_it._executor.client._channel.node_id != away.id)

            # Its new node may hear of the death later, and until then lists the old one as alive.
            known_nodes = at_it._executor.client._channel.known_nodes
            with mock.patch.object(known_nodes, "update", wraps=known_nodes.update) as learn:
                await until(lambda: learn.called and known_nodes.dead)

            for _ in range(3):
                at_it.produce(self.topic, records)
                await beside_it.produce(self.topic, records)
        finally:
            await run(CLUSTER, "resume", away.id)
            while {member.status for member in await beside_it.members()} != {"alive"}:
                await asyncio.sleep(0.2)
        self.assertEqual((at_it._executor.client.repeated, beside_it.repeated), ({}, {}))
