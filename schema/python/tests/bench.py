"""Compares the package with pycapnp on the bare schema, in turns, over TLS. Run by scripts/python.sh --bench."""

import asyncio
import os
import statistics
import sys
import time
from collections import defaultdict
from typing import Any

import capnp

import narad
from narad._credentials import NODE_NAME, load

TOPIC = "bench"
VALUES = [os.urandom(1024) for _ in range(100)]
BATCHES = 10  # in a turn; short turns share the machine's noise evenly
TARGET = 0.8


async def bare_node() -> tuple[Any, Any]:
    """pycapnp's RPC on a connection of its own, which has to be kept, and its `Node`."""
    tls, login = load(narad.Credentials.from_env())
    host, port = os.environ["NARAD_SERVER"].split(":")
    stream = await capnp.AsyncIoStream.create_connection(host, int(port), ssl=tls, server_hostname=NODE_NAME)
    rpc = capnp.TwoPartyClient(stream)
    node = rpc.bootstrap().cast_as(narad.schema.Node)
    return rpc, (await node.login(*login)).session if login else node


async def bare_produce(node: Any) -> None:
    answer = await node.produce(TOPIC, [{"value": value} for value in VALUES])
    assert len([one.committed.offset for one in answer.results]) == len(VALUES)


async def bare_consume(node: Any) -> int:
    records = list((await node.consume(TOPIC, len(VALUES))).records)
    values = [one.record.value for one in records]
    answer = await node.ack(TOPIC, [one.lease for one in records])
    assert all(one.which == "ok" for one in answer.results)
    return len(values)


async def asyncio_produce(client: narad.Client) -> None:
    await client.produce(TOPIC, [narad.Record(value) for value in VALUES])


async def asyncio_consume(client: narad.Client) -> int:
    deliveries = await client.consume(TOPIC, len(VALUES))
    assert not await client.ack(TOPIC, deliveries)
    return len(deliveries)


async def plain_produce(client: narad.BlockingClient) -> None:
    client.produce(TOPIC, [narad.Record(value) for value in VALUES])


async def plain_consume(client: narad.BlockingClient) -> int:
    deliveries = client.consume(TOPIC, len(VALUES))
    assert not client.ack(TOPIC, deliveries)
    return len(deliveries)


async def measure(seconds: float) -> dict[tuple[str, str], list[tuple[float, float]]]:
    """Wall and CPU seconds of each batch."""
    client = narad.Client()
    await client.create_topic(TOPIC, 1, retentionBytes=1 << 30)
    _rpc, node = await bare_node()
    ways = [
        ("bare", node, bare_produce, bare_consume),
        ("asyncio", client, asyncio_produce, asyncio_consume),
        ("plain", narad.BlockingClient(), plain_produce, plain_consume),
    ]
    times, end = defaultdict(list), time.monotonic() + seconds
    while time.monotonic() < end:
        for way, through, produce, consume in ways:
            for job, step in (("produce", produce), ("consume+ack", consume)):
                for _ in range(BATCHES):
                    wall, cpu = time.perf_counter(), time.process_time()
                    count = await step(through)
                    times[job, way].append((time.perf_counter() - wall, time.process_time() - cpu))
                    assert count in (None, len(VALUES))
        ways.append(ways.pop(0))
    return times


def main() -> None:
    times = asyncio.run(capnp.run(measure(float(sys.argv[1]))))
    medians = {row: [statistics.median(column) / len(VALUES) for column in zip(*times[row])] for row in sorted(times)}
    print("batches of 100 records of 1 KiB, one call at a time, medians")
    print(f"{'':20} records/s  of bare  client CPU us/record")
    ratios = []
    for (job, way), (wall, cpu) in medians.items():
        ratios.append(medians[job, "bare"][0] / wall)
        print(f"{job:12}{way:8} {1 / wall:9.0f} {ratios[-1]:8.2f} {cpu * 1e6:21.1f}")
    if min(ratios) < TARGET:
        sys.exit(f"below {TARGET} of the bare schema")


if __name__ == "__main__":
    main()
