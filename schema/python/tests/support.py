"""What the tests share. scripts/python.sh starts their cluster."""

import asyncio
import os
import unittest
from collections.abc import Callable
from pathlib import Path

import narad

CLUSTER = str(Path(__file__).resolve().parents[3] / "scripts/cluster.sh")
NARAD = os.environ["NARAD"]
CERTS = Path(os.environ["NARAD_CERTS_DIR"])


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


def numbered(count: int) -> list[narad.Record]:
    return [narad.Record(b"%d" % number) for number in range(count)]


class Case(unittest.IsolatedAsyncioTestCase):
    """Has a client and a topic of its own. Nothing moves unless the test asks for it."""

    partitions = 1

    async def asyncSetUp(self) -> None:
        loop, unhandled = asyncio.get_running_loop(), []
        loop.set_debug(False)
        loop.set_exception_handler(lambda _, context: unhandled.append(str(context)))
        self.addCleanup(self.assertEqual, unhandled, [])
        admin = self.connect()
        self.topic = self.id().rpartition(".")[2][-40:].strip("_")
        await (await admin.connected()).pauseRebalance()
        topic = await admin.create_topic(self.topic, self.partitions)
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

    async def frontier(self) -> int:
        return (await self.client.describe_topic(self.topic)).partitions[0].frontier
