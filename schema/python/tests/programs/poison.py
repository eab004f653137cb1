"""A worker that the record "poison" kills at once. Arguments: the kind of worker, the topic, and the concurrency."""

import os
import sys

kind, topic, concurrency = sys.argv[1:]
if kind == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio  # noqa: E402
import time  # noqa: E402

import narad  # noqa: E402

options = {"concurrency": int(concurrency), "visibility_ms": 600}


def begin(delivery):
    if delivery.record.value == b"poison":
        os.write(1, b"%d\n" % delivery.deliveries)
        os._exit(9)


async def handle(delivery):
    begin(delivery)
    await asyncio.sleep(0.05)


async def main():
    async with narad.Client() as client:
        await client.work(topic, handle, **options)


if kind == "asyncio":
    asyncio.run(main())
else:
    narad.BlockingClient().work(topic, lambda delivery: begin(delivery) or time.sleep(0.05), **options)
