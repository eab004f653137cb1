"""The Python client of `narad-bench outage`. bench/src/outage/process.rs explains its input and output."""

import asyncio
import os
import sys

import narad

TOPIC = os.environ["TOPIC"]
SLOTS = int(os.environ["SLOTS"])
LEASE_MS = int(os.environ["LEASE_MS"])
JOB_S = int(os.environ["JOB_MS"]) / 1000
HAS_IDS = os.environ["WORKLOAD"] == "ids"
HAS_WORKER = os.environ["WORKLOAD"] != "first"


async def produce(producer: narad.Client, number: str) -> None:
    record = narad.Record(number.encode(), key=None if HAS_IDS else number.encode())
    try:
        await producer.produce(TOPIC, [record])
    except narad.NaradError as error:
        print(f"job {number}: {error}", file=sys.stderr)
        print("failed", number, flush=True)
    else:
        print("confirmed", number, flush=True)


async def handle(job: narad.Delivery) -> None:
    print("started", job.record.value.decode(), job.lease.partition, flush=True)
    if JOB_S:
        await asyncio.sleep(JOB_S)


async def produce_all() -> None:
    producer = None
    # The event loop keeps no task alive by itself.
    calls = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        producer = producer or narad.Client(dedup_ids=HAS_IDS)
        calls.append(asyncio.create_task(produce(producer, line.strip())))

    # The benchmark has gone, and an orderly end would wait for its nodes.
    os._exit(0)


async def work() -> None:
    if HAS_WORKER:
        await narad.Client().work(TOPIC, handle, concurrency=SLOTS, visibility_ms=LEASE_MS)


async def main() -> None:
    await asyncio.gather(produce_all(), work())


asyncio.run(main())
