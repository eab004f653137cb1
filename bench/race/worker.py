"""Narad's Python clients in the race. contenders.py explains the variables and the output."""

import asyncio
import itertools
import json
import os
import sys
import threading
import time

import narad

MODE = sys.argv[1]
SERVERS = os.environ["ADDRESS"].split(",")
TOPICS = os.environ["QUEUE"].split(",")
JOBS = int(os.environ["JOBS"])
STEP = int(os.environ["STEP"])
SLOTS = int(os.environ["SLOTS"])
JOB_S = int(os.environ["JOB_MS"]) / 1000
IS_TIMED = "TIMED" in os.environ
BULK = 1_000
#: A backlog can have millions of jobs, so it is built in parts.
FILL_AT_ONCE = 10_000

numbers: list[int] = []
counter = itertools.count(1)


def record(number: int) -> narad.Record:
    return narad.Record(json.dumps([number, time.time() * 1000]).encode())


def count(number: int) -> bool:
    """Whether that was the last job."""
    numbers.append(number)
    done = next(counter)

    # Unlike `print`, one write keeps the lines of two threads apart.
    if done >= JOBS:
        os.write(1, b"done %d\n" % sum(numbers))
    elif done % STEP == 0:
        os.write(1, b"step\n")
    return done >= JOBS


def begin(job: narad.Delivery) -> int:
    number, enqueued_ms = json.loads(job.record.value)
    if IS_TIMED:
        print("waited", time.time() * 1000 - enqueued_ms, flush=True)
    return int(number)


def enqueue(client: narad.BlockingClient, at_once: int) -> None:
    for first in range(0, JOBS, at_once):
        part = range(first, min(first + at_once, JOBS))
        client.produce(TOPICS[first // at_once % len(TOPICS)], [record(number) for number in part])
        for number in part:
            count(number)
        if JOB_S:
            time.sleep(JOB_S)


def fill(client: narad.BlockingClient) -> None:
    """Each partition of each topic gets the same share."""
    places = [(topic, partition) for topic in TOPICS for partition in range(3)]
    # Encoding each job anew would make the filling much slower.
    template = f"[%d, {time.time() * 1000}]".encode()

    for at, (topic, partition) in enumerate(places):
        share = range(at, JOBS, len(places))
        for first in range(0, len(share), FILL_AT_ONCE):
            part = share[first : first + FILL_AT_ONCE]
            client.produce(topic, [narad.Record(template % number) for number in part], partition)


def work(client: narad.BlockingClient) -> None:
    def handle(job: narad.Delivery) -> None:
        number = begin(job)
        if JOB_S:
            time.sleep(JOB_S)
        if MODE == "whole" and number + SLOTS < JOBS:
            client.produce(job.topic, [record(number + SLOTS)])
        if count(number):
            stop.set()

    if MODE == "whole":
        client.produce(TOPICS[0], [record(number) for number in range(SLOTS)])
    stop = threading.Event()
    client.work(TOPICS, handle, concurrency=SLOTS, stop=stop)


async def work_on_asyncio() -> None:
    async def handle(job: narad.Delivery) -> None:
        if count(begin(job)):
            stop.set()

    stop = asyncio.Event()
    async with narad.Client(SERVERS) as client:
        await client.work(TOPICS, handle, concurrency=SLOTS, stop=stop)


def main() -> None:
    print("ready", flush=True)
    if MODE == "asyncio":
        return asyncio.run(work_on_asyncio())

    with narad.BlockingClient(SERVERS) as client:
        if MODE == "fill":
            fill(client)
        elif MODE in ("single", "bulk"):
            enqueue(client, BULK if MODE == "bulk" else 1)
        else:
            work(client)


main()
