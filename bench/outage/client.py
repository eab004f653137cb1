"""The Python client of `narad-bench outage`. bench/src/outage/clients.rs explains its input and output."""

import asyncio
import os
import sys

import narad

TOPIC = os.environ["TOPIC"]
SLOTS = int(os.environ["SLOTS"])


async def produce(producer: narad.Client, number: str) -> None:
    record = narad.Record(number.encode(), key=number.encode())
    try:
        await producer.produce(TOPIC, [record])
    except narad.NaradError as error:
        print(f"job {number}: {error}", file=sys.stderr)
        print("failed", number, flush=True)
    else:
        print("confirmed", number, flush=True)


async def handle(job: narad.Delivery) -> None:
    print("started", job.record.value.decode(), job.lease.partition, flush=True)


async def produce_all(producer: narad.Client) -> None:
    # The event loop keeps no task alive by itself.
    calls = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        calls.append(asyncio.create_task(produce(producer, line.strip())))

    # The benchmark has gone, and an orderly end would wait for its nodes.
    os._exit(0)


async def main() -> None:
    async with narad.Client() as producer, narad.Client() as worker:
        await asyncio.gather(produce_all(producer), worker.work(TOPIC, handle, concurrency=SLOTS))


asyncio.run(main())
