"""The Python clients for outage_cases.toml, which explains their commands. The argument is the kind."""

import asyncio
import contextlib
import ctypes
import logging
import os
import sys
import threading
import time

import narad

TOPIC = os.environ["TOPIC"]
TIMEOUT_MS = int(os.environ["TIMEOUT_MS"])
TIMEOUT_S = TIMEOUT_MS / 1000
OPTIONS = {"call_s": TIMEOUT_S, "give_up_s": TIMEOUT_S, "dedup_ids": os.environ["DEDUP_IDS"] == "1"}


def say(line):
    os.write(1, f"{line}\n".encode())


@contextlib.contextmanager
def reported(value):
    name = value.rstrip(".")
    try:
        yield
        say(f"confirmed {name}")
    except Exception as error:
        say(f"failed {name} {error!r}")


def pauses(delivery):
    """Does a job, and yields whenever it waits."""
    name = delivery.record.value.decode().rstrip(".")
    say(f"ran {name} {delivery.deliveries}")

    while "long" in name and not os.path.exists("go"):
        yield 0.05


def block(time_ms):
    """Keeps the interpreter's lock, so that the client's own threads stand still too."""
    ctypes.PyDLL(None).usleep(int(time_ms) * 1000)


async def obey_on_asyncio():
    async def handle(delivery):
        for pause_s in pauses(delivery):
            await asyncio.sleep(pause_s)

    async def obey(verb, argument="", value="worker"):
        if verb == "block":
            return block(argument)
        with reported(value):
            if verb == "work":
                await client.work(TOPIC, handle, concurrency=8, visibility_ms=TIMEOUT_MS)
            else:
                await client.produce(TOPIC, [narad.Record(value.encode(), argument.encode() or None)])

    client = narad.Client(**OPTIONS)
    tasks = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        tasks.append(asyncio.create_task(obey(*line.rstrip().split(" "))))


def obey_on_threads():
    def handle(delivery):
        for pause_s in pauses(delivery):
            time.sleep(pause_s)

    def obey(verb, argument="", value="worker"):
        if verb == "block":
            return block(argument)
        with reported(value):
            if verb == "work":
                client.work(TOPIC, handle, concurrency=8, visibility_ms=TIMEOUT_MS, stop=threading.Event())
            else:
                client.produce(TOPIC, [narad.Record(value.encode(), argument.encode() or None)])

    client = narad.BlockingClient(**OPTIONS)
    for line in sys.stdin:
        threading.Thread(target=obey, args=line.rstrip().split(" "), daemon=True).start()


logging.basicConfig(level=logging.INFO, format="%(message)s")
if sys.argv[1] == "asyncio":
    asyncio.run(obey_on_asyncio())
else:
    obey_on_threads()
