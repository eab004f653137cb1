"""A worker that signals itself from its job, in a program with a handler. Arguments: its kind, and a topic."""

import asyncio
import os
import signal
import sys
import time

import narad

kind, topic = sys.argv[1:]
events = []


def hear(*_):
    events.append("heard")


def handle(_):
    os.kill(os.getpid(), signal.SIGINT if kind == "default" else signal.SIGTERM)
    time.sleep(0.1)
    events.append("done")


async def main():
    async def handler(delivery):
        handle(delivery)

    if kind == "loop":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, hear)
    async with narad.Client() as client:
        await client.work(topic, handler)
    await asyncio.sleep(0.1)


if kind in ("plain", "asyncio"):
    signal.signal(signal.SIGTERM, hear)
if kind == "plain":
    narad.BlockingClient().work(topic, handle)
else:
    asyncio.run(main())
print(*events)
