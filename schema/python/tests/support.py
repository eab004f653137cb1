"""What the tests share. scripts/python.sh starts their cluster."""

import asyncio
import contextlib
import functools
import os
import signal
import socket
import sys
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import capnp
from nodes import CLUSTER, unexpected_exits

import narad

PROGRAMS = Path(__file__).resolve().with_name("programs")
NARAD = os.environ["NARAD"]
CERTS = Path(os.environ["NARAD_CERTS_DIR"])
#: The environment of a program that imports gunicorn, gevent or eventlet.
HOSTED = {"PYTHONPATH": os.environ["NARAD_TEST_PACKAGES"]}
#: Ends every wait of a test that has no shorter deadline.
DEADLINE_S = 300


async def run(*command: str, stdin: bytes = b"") -> str:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe)
    out, err = await process.communicate(stdin)
    assert process.returncode == 0, (command, process.returncode, err.decode())
    return out.decode()


async def until(condition: Callable[[], object]) -> None:
    for _ in range(6_000):
        if condition():
            return
        await asyncio.sleep(0.02)
    raise AssertionError("waited in vain")


async def is_settled(client: narad.Client, *topics: str) -> bool:
    """Whether these topics have nothing in an ingress WAL, no move under way, and every dead letter stored.

    All their owners must run. A look asks one node after another, so it can miss a dead letter that
    goes from its partition into a WAL meanwhile. The second look finds it.
    """
    for name in topics * 2:
        topic = await client.describe_topic(name)
        if topic.undispatched or any(not one.known or one.target or one.backlog.spent for one in topic.partitions):
            return False
    return True


async def rounds_of_extensions(count: int) -> None:
    """Waits until this process's workers have begun so many more. They have then had their turn to poll."""
    with counting(narad._worker.leases.LeaseKeeper, "_begin_round") as rounds:
        await until(lambda: rounds.call_count >= count)


def check_nodes() -> None:
    exits = unexpected_exits(Path(os.environ["NARAD_CLUSTER"]))
    assert not exits, exits


def counting(kind, name):
    return mock.patch.object(kind, name, autospec=True, side_effect=getattr(kind, name))


def numbered(count: int) -> list[narad.Record]:
    return [narad.Record(b"%d" % number) for number in range(count)]


@contextlib.contextmanager
def interrupted(is_due, action):
    """Runs `action` before the first line of the package at which `is_due`, as a signal handler would."""

    def trace(frame, event, _):
        if event == "line" and frame.f_globals["__name__"].startswith("narad") and is_due(frame):
            sys.settrace(None)
            action()
        return trace

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(None)


class Program:
    """A Python process. Its waits end after a minute, so that a hang fails one test."""

    def __init__(self, process):
        self.process = process

    def say(self, line):
        self.process.stdin.write(line.encode() + b"\n")

    async def line(self):
        return (await asyncio.wait_for(self.process.stdout.readline(), 60)).decode().strip()

    async def ended(self, code):
        """Checks the exit code, and returns standard error."""
        self.output, errors = (text.decode() for text in await asyncio.wait_for(self.process.communicate(), 60))
        assert self.process.returncode == code, (self.process.returncode, errors)
        return errors

    async def check_running(self):
        """For a loop that waits for something which this program has to do."""
        if (code := self.process.returncode) is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)  # its children keep the pipes open
            raise AssertionError(f"the program has exited with {code}: {await self.ended(code)}")

    async def kill(self):
        if self.process.returncode is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            await self.process.wait()


class Relay:
    """A way to a node, which can begin to refuse connections to swallow all bytes or the answers, or to hold those."""

    #: Reads that were not passed on.
    swallowed = 0
    passed_bytes = 0
    #: Connections that their clients have ended.
    ended = 0
    #: The answers that wait, with their ways; None unless answers are held.
    held = None

    async def start(self, node):
        self._node, self._writers, self._silent = node, [], ()
        port = int(await run(CLUSTER.replace("cluster.sh", "lib/ports.sh"), str(CERTS)))
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", port)
        self.address = f"127.0.0.1:{port}"

    def limit_receive_buffers(self, size_bytes):
        for writer in self._writers:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size_bytes)

    def silence(self):
        self._silent = ("calls", "answers")

    def lose_answers(self):
        self._silent = ("answers",)

    def hold_answers(self):
        self.held = []

    def pass_answers(self):
        held, self.held = self.held, None
        for sink, data in held:
            sink.write(data)

    def cut(self):
        """Ends the connections. New ones work."""
        for writer in self._writers:
            writer.transport.abort()
        self._silent = ()

    def refuse(self):
        self._server.close()
        self.cut()

    async def _serve(self, reader, writer):
        back, forth = await asyncio.open_connection(*self._node.split(":"))
        self._writers += [writer, forth]
        with contextlib.suppress(asyncio.CancelledError):  # the end of the test
            pumps = self._pump(reader, forth, "calls"), self._pump(back, writer, "answers")
            await asyncio.gather(*pumps, return_exceptions=True)
        for end in writer, forth:
            end.transport.abort()

    async def _pump(self, source, sink, what):
        while data := await source.read(1 << 16):
            if what in self._silent or sink.is_closing():
                self.swallowed += 1
            elif what == "answers" and self.held is not None:
                self.held.append((sink, data))
            else:
                self.passed_bytes += len(data)
                sink.write(data)
        if what == "calls":
            self.ended += 1
            sink.close()


class MockNode(narad.schema.Node.Server):
    """The base of a mock. It passes the handshake."""

    async def info_context(self, context: Any) -> None:
        context.results.info.version = narad.__version__


@functools.cache
def schema_before(method: str):
    """Also returns the parser, which the schema needs for as long as it is used."""
    parser = capnp.SchemaParser()
    with tempfile.TemporaryDirectory() as directory:
        for file in Path(narad.__file__).parent.glob("*.capnp"):
            head, found, tail = file.read_text().partition(f"  {method} @")
            Path(directory, file.name).write_text(head + tail[tail.index("\n}") :] if found else head)
        return parser.load(f"{directory}/client.capnp"), parser


def server_before(method: str):
    """The base of a mock that knows neither this method nor the later ones."""
    schema, _ = schema_before(method)
    return schema.Node.Server


class Case(unittest.IsolatedAsyncioTestCase):
    """Has a client and a topic of its own. Nothing moves unless the test asks for it."""

    partitions = 1
    settings = {}
    #: False gives the class nodes with the real thresholds, which soon notice a paused peer.
    is_steady = True

    def run(self, result=None):
        def give_up(*_):
            check_nodes()  # runner.py sends the alarm early when a node has exited
            raise AssertionError(f"the test has not ended in {DEADLINE_S} s")

        # A signal also ends a wait that blocks the event loop. It comes again, since a cleanup may hang too.
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, DEADLINE_S, 30)
        try:
            return super().run(result)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)

    async def asyncSetUp(self) -> None:
        check_nodes()
        loop, unhandled = asyncio.get_running_loop(), []
        loop.set_debug(False)
        if os.environ.get("NARAD_TEST_EAGER"):
            loop.set_task_factory(asyncio.eager_task_factory)
        loop.set_exception_handler(lambda _, context: unhandled.append(str(context)))
        self.addCleanup(self.assertEqual, unhandled, [])

        # A node that the last test paused may still count as dead, and would get no partition.
        admin = self.connect()
        while any(member.status != "alive" for member in await admin.members()):
            await asyncio.sleep(0.05)

        self.topic = self.id().rpartition(".")[2][-40:].strip("_")
        await (await admin.connected()).pauseRebalance()
        topic = await admin.create_topic(self.topic, self.partitions, **self.settings)
        # The owner first: only it answers with offsets, once its log is open.
        members = sorted(await admin.members(), key=lambda member: member.id != topic.partitions[0].owner)
        self.servers = [member.addr for member in members]
        self.client = self.connect(self.servers)
        await self.stored()

    def connect(self, *args: object, **options: object) -> narad.Client:
        client = narad.Client(*args, **options)
        self.addAsyncCleanup(client.__aexit__)
        return client

    async def stored(self) -> list[bytes]:
        return [one.record.value async for one in self.client.replay(self.topic, 0)]

    async def until_settled(self, *topics: str) -> None:
        """Without a topic, it takes the test's own."""
        while not await is_settled(self.client, *topics or [self.topic]):
            await asyncio.sleep(0.05)

    async def frontier(self, topic: str = "") -> int:
        return (await self.client.describe_topic(topic or self.topic)).partitions[0].frontier

    async def new_topic(self, suffix, records=()):
        topic = f"{self.topic}-{suffix}"
        await self.client.create_topic(topic, 1)
        await self.client.produce(topic, records)
        return topic

    async def start(self, *arguments, pass_fds=(), cwd=None, **environment):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *arguments),
            env={**os.environ, **environment},
            pass_fds=pass_fds,
            cwd=cwd,
            start_new_session=True,
            # A script's background jobs ignore SIGINT, and their children would too.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            **pipes,
        )
        program = Program(process)
        self.addAsyncCleanup(program.kill)
        return program

    def patch(self, name, value):
        patch = mock.patch(name, value)
        patch.start()
        self.addCleanup(patch.stop)

    def hide_members(self):
        """The test's clients learn no other way to the cluster, and make no calls of their own."""
        patch = mock.patch.object(narad._connection.connection.Connection, "watch_members")
        owners = mock.patch.object(narad._client.owners.ChannelPool, "channel_to", return_value=None)
        for one in patch, owners, mock.patch.object(narad._connection.known_nodes.KnownNodes, "update"):
            one.start()
            self.addCleanup(one.stop)

    async def start_relay(self):
        self.hide_members()
        relay = Relay()
        await relay.start(self.servers[0])
        self.addCleanup(relay.refuse)
        return relay

    async def connect_to_mock(self, node, **options):
        return self.connect([await self.serve_mock(node)], credentials=narad.Credentials(), **options)

    async def serve_mock(self, node):
        async def serve(stream):
            await capnp.TwoPartyServer(stream, bootstrap=node).on_disconnect()

        port = int(await run(CLUSTER.replace("cluster.sh", "lib/ports.sh"), str(CERTS)))
        server = await capnp.AsyncIoStream.create_server(serve, "127.0.0.1", port)
        self.addCleanup(server.close)
        self.addAsyncCleanup(asyncio.sleep, 0.1)  # the server sees the end of the connection
        return f"127.0.0.1:{port}"

    async def move(self, partition: int) -> None:
        """Rebalancing stays paused: its answer to one move could get the next one refused."""
        before = (await self.client.describe_topic(self.topic)).partitions[partition]
        await self.client.move_to(self.topic, partition, "n2" if before.owner == "n1" else "n1")
        await self.until_settled()

        after = (await self.client.describe_topic(self.topic)).partitions[partition]
        self.assertGreater(after.epoch, before.epoch)
        moves = await self.client.moves()
        for move in moves.moves + moves.finished:
            self.assertTrue(move.bottleneck == "" or sum(vars(move.copyTimes).values()) > 0, move)
            self.assertIsInstance(move.copyTimes, narad.CopyTimes)
