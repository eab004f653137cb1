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
IS_FLOOD = os.environ["WORKLOAD"] == "flood"
HAS_WORKER = os.environ["WORKLOAD"] != "first" and not IS_FLOOD


def new_producers() -> list[narad.Client]:
    if not IS_FLOOD:
        return [narad.Client(dedup_ids=HAS_IDS)]

    call_s = int(os.environ["CALL_MS"]) / 1000
    return [narad.Client(call_s=call_s) for _ in range(int(os.environ["PRODUCERS"]))]


def new_record(number: str) -> narad.Record:
    if IS_FLOOD:
        return narad.Record(number.encode().ljust(int(os.environ["JOB_BYTES"])))
    return narad.Record(number.encode(), key=None if HAS_IDS else number.encode())


async def produce(producer: narad.Client, number: str) -> None:
    try:
        await producer.produce(TOPIC, [new_record(number)])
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
    producers: list[narad.Client] = []
    # The event loop keeps no task alive by itself.
    calls = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        producers = producers or new_producers()
        producer = producers[int(line) % len(producers)]
        calls.append(asyncio.create_task(produce(producer, line.strip())))

    # The benchmark has gone, and an orderly end would wait for its nodes.
    os._exit(0)


async def work() -> None:
    if HAS_WORKER:
        await narad.Client().work(TOPIC, handle, concurrency=SLOTS, visibility_ms=LEASE_MS)


async def main() -> None:
    await asyncio.gather(produce_all(), work())


asyncio.run(main())
