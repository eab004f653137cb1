"""A worker whose handler says that it has begun, and waits for a line. Arguments: the kind of worker, and the topic."""

import asyncio
import atexit
import os
import signal
import sys
import threading
import time

import narad

kind, topic = sys.argv[1:]
stop = threading.Event()
narad._connection.known_nodes.KnownNodes.update = lambda *_, **__: None  # a relay that is cut leaves no other way


def handle(delivery):
    print("begun", flush=True)
    line = os.read(0, 100)
    if line == b"until signalled\n":
        while not narad._process.signals._signalled_at:
            time.sleep(0.01)
        time.sleep(1)  # until then, another signal would count as the same
        print("signalled", flush=True)
        time.sleep(600)
    print("lost" if delivery.lease_lost else "held", flush=True)
    stop.set()


def leave(*_: object) -> None:
    atexit.register(print, "exiting", flush=True)  # it runs just before the worker's exit function
    sys.exit()


async def main():
    async def handler(delivery):
        handle(delivery)

    async with narad.Client(give_up_s=600) as client:
        await client.work(topic, handler, concurrency=2, visibility_ms=600_000)


if kind == "asyncio":
    asyncio.run(main())
elif kind == "plain":
    with narad.BlockingClient(give_up_s=600) as client:
        client.work(topic, handle, concurrency=2, visibility_ms=600_000)
elif kind == "short":
    narad.BlockingClient().work(topic, handle, visibility_ms=1_000, stop=stop)
else:  # the main thread ends first
    worker = narad.BlockingClient().work
    signal.signal(signal.SIGUSR1, leave)  # it comes as soon as the job has begun
    threading.Thread(target=worker, args=(topic, handle), kwargs={"stop": stop}, daemon=kind == "daemon").start()
    if kind == "daemon":
        time.sleep(600)
