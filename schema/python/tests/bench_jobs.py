"""Whole jobs with the package and with redis-py, in turns, both synced. Run by scripts/python.sh --jobs.

Each job produces the next one. Both sides send an ack with the call that takes the next job.
"""

import asyncio
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict

import redis
import redis.asyncio

import narad

BODY = b"j" * 1024
TURNS = 9
SLOT_S = 1.0
TARGET = 1.1


class Slot:
    """Counts the jobs of one second, after a warm-up."""

    def __init__(self):
        self.begins, self.jobs, self.cpu_s = time.monotonic() + SLOT_S / 4, 0, []

    def goes_on(self, body):
        assert body == BODY
        since_s = time.monotonic() - self.begins
        if len(self.cpu_s) < (since_s >= 0) + (since_s >= SLOT_S):
            self.cpu_s.append(time.process_time())
        self.jobs += 0 <= since_s < SLOT_S
        return since_s < SLOT_S


async def narad_asyncio(queue, workers, _port):
    async def handle(delivery):
        if not slot.goes_on(delivery.record.value):
            stop.set()
        await client.produce(queue, [narad.Record(BODY)])

    async with narad.Client() as client:
        await client.create_topic(queue, 1)
        await client.produce(queue, [narad.Record(BODY)] * workers)
        slot, stop = Slot(), asyncio.Event()
        await client.work(queue, handle, concurrency=workers, stop=stop)
    return slot


async def narad_blocking(queue, _workers, _port):
    def handle(delivery):
        if not slot.goes_on(delivery.record.value):
            stop.set()
        client.produce(queue, [narad.Record(BODY)])

    with narad.BlockingClient() as client:
        client.create_topic(queue, 1)
        client.produce(queue, [narad.Record(BODY)])
        slot, stop = Slot(), threading.Event()
        client.work(queue, handle, stop=stop)
    return slot


def ack_and_take(client, queue, done):
    calls = client.pipeline(transaction=False).xack(queue, "g", done)
    return calls.xreadgroup("g", "w", {queue: ">"}, count=1, block=0).execute()


async def redis_asyncio(queue, workers, port):
    async def work():
        done, fields = "0-0", {b"v": BODY}
        while slot.goes_on(fields[b"v"]):
            await client.xadd(queue, fields)
            _, [[_, [(done, fields)]]] = await ack_and_take(client, queue, done)

    async with redis.asyncio.Redis(host="127.0.0.1", port=port) as client:
        await client.xgroup_create(queue, "g", 0, mkstream=True)
        slot = Slot()
        await asyncio.gather(*(work() for _ in range(workers)))
    return slot


async def redis_blocking(queue, _workers, port):
    with redis.Redis("127.0.0.1", port) as client:
        client.xgroup_create(queue, "g", 0, mkstream=True)
        slot, done, fields = Slot(), "0-0", {b"v": BODY}
        while slot.goes_on(fields[b"v"]):
            client.xadd(queue, fields)
            _, [[_, [(done, fields)]]] = ack_and_take(client, queue, done)
    return slot


def measure(port):
    cases = [(side, workers) for workers in (64, 1) for side in (narad_asyncio, redis_asyncio)]
    cases += [(narad_blocking, 1), (redis_blocking, 1)]
    slots = defaultdict(list)
    for _ in range(TURNS):
        for side, workers in cases:
            slots[side.__name__, workers].append(asyncio.run(side(f"jobs-{time.time_ns()}", workers, port)))
        cases.append(cases.pop(0))
    print(f"{'':16} at once  jobs/s (quartiles)  client CPU us/job")
    for (name, workers), turns in slots.items():
        low, median, high = statistics.quantiles(slot.jobs / SLOT_S for slot in turns)
        cpu_s = statistics.median((slot.cpu_s[-1] - slot.cpu_s[0]) / max(slot.jobs, 1) for slot in turns)
        print(f"{name:16} {workers:7} {median:7.0f} ({low:.0f} .. {high:.0f}) {cpu_s * 1e6:10.0f}")
    ratios = []
    for kind in ("asyncio", "blocking"):
        turns = zip(slots[f"narad_{kind}", 1], slots[f"redis_{kind}", 1])
        low, median, high = statistics.quantiles(ours.jobs / max(theirs.jobs, 1) for ours, theirs in turns)
        print(f"{kind}, one at a time: {median:.2f} of redis-py ({low:.2f} .. {high:.2f})")
        ratios.append(median)
    if min(ratios) < TARGET:
        sys.exit(f"below {TARGET} of redis-py")


def main():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory(dir=os.environ["NARAD_CLUSTER"]) as data:
        synced = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--auto-aof-rewrite-percentage", "0"]
        place = ["--bind", "127.0.0.1", "--port", str(port), "--dir", data]
        with subprocess.Popen(["redis-server", *synced, *place], stdout=subprocess.PIPE) as server:
            try:
                assert any(b"Ready to accept" in line for line in server.stdout), "Redis has not started"
                measure(port)
            finally:
                server.kill()


if __name__ == "__main__":
    main()
