"""Uses a client among greenlets. Arguments: the library, when it patches, and a topic."""

import asyncio
import importlib
import logging
import os
import signal
import sys
import threading
import time

name, when, topic = sys.argv[1:]
library = importlib.import_module(name)
if when != "first":
    import narad

    client = narad.BlockingClient()
    if when == "used":
        client.info()
if name == "gevent":
    importlib.import_module("gevent.monkey").patch_all(thread=when != "threadless")
else:
    library.monkey_patch()
if when == "first":
    import narad

    client = narad.BlockingClient()


def result(greenlet):
    return greenlet.get() if name == "gevent" else greenlet.wait()


# A host name, so that the resolver is used too.
assert narad.BlockingClient([os.environ["NARAD_SERVER"].split(",")[0].replace("127.0.0.1", "localhost")]).info()
asyncio.run(asyncio.sleep(0))  # no event loop seems to run on this thread

try:
    with library.Timeout(0.05):
        client.consume(topic, wait_ms=60_000)
    raise AssertionError("the timeout did not come")
except library.Timeout:
    pass

# The polls end only if other greenlets run meanwhile, and a child takes none of their answers.
polls = [library.spawn(client.consume, topic, 1, wait_ms=60_000) for _ in range(30)]
library.sleep(0)
if (pid := os.fork()) == 0:
    os._exit(0 if client.members() else 1)
assert os.waitpid(pid, 0)[1] == 0
for producer in [library.spawn(client.produce, topic, [narad.Record(b"poll")]) for _ in polls]:
    result(producer)
assert not client.ack(topic, [one for poll in polls for one in result(poll)])

logged, begun = [], []
logging.getLogger("narad").addFilter(lambda record: logged.append((record, threading.get_native_id())))


def handle(delivery):
    begun.append(delivery.deliveries)
    while len(begun) < 3:  # all three run at once
        time.sleep(0.01)
    if delivery.record.value == b"fails" and delivery.deliveries == 1:
        raise library.Timeout()
    if delivery.deliveries == 2:
        os.kill(os.getpid(), signal.SIGTERM)


client.produce(topic, [narad.Record(value) for value in (b"a", b"b", b"fails")])
result(library.spawn(client.work, topic, handle, concurrency=3, retry_delay_ms=0))
assert begun == [1, 1, 1, 2], begun

failure, stop = (record for record, _ in logged)
assert type(failure.exc_info[1]) is library.Timeout, logged
assert stop.getMessage().startswith("stopping the worker"), logged
assert all(thread == os.getpid() for _, thread in logged), logged
