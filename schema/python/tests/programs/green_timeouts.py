"""Consumes the 100 records of a topic under timeouts that are about as long as a call."""

import sys

import gevent.monkey

gevent.monkey.patch_all()

import narad  # noqa: E402

topic = sys.argv[1]
client = narad.BlockingClient()
counts, timeouts, limit_s = [], 0, 0.001
while len(counts) < 100:
    try:
        with gevent.Timeout(limit_s):
            got = client.consume(topic, 1, wait_ms=60_000)
    except gevent.Timeout:
        assert limit_s < 30, f"{100 - len(counts)} records do not come again"
        timeouts += 1
        limit_s *= 1.5
    else:
        counts += [one.deliveries for one in got]
        client.ack(topic, got)
        limit_s /= 2
assert counts == [1] * 100 and timeouts > 20, (counts, timeouts)
