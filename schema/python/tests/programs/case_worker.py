"""The Python workers for worker_cases.toml, which explains their arguments and jobs. The first argument is the kind."""

import asyncio
import ctypes
import itertools
import logging
import os
import signal
import sys
import threading
import time
from datetime import timedelta

import narad

kind, *lists = sys.argv[1:]
delay = timedelta(milliseconds=int(os.environ.get("DELAY_MS", 0)))
options = {
    name.lower(): int(os.environ[name]) for name in ("CONCURRENCY", "VISIBILITY_MS", "AHEAD") if name in os.environ
}
if "TIME_LIMIT_MS" in os.environ:
    options["time_limit"] = timedelta(milliseconds=int(os.environ["TIME_LIMIT_MS"]))
begun = itertools.count(1)


def pauses(delivery, stop):
    """Does a job. Yields whenever it waits, and whether it then ignores a cancellation."""
    os.write(1, f"{delivery.topic} {delivery.lease.offset} {delivery.deliveries}\n".encode())
    if stop:
        stop.set()
    if str(next(begun)) == os.environ.get("DIE_IN"):
        os.kill(os.getpid(), signal.SIGKILL)

    verb, _, rest = delivery.record.value.decode().partition(" ")
    if verb == "stop":
        return os.kill(os.getpid(), signal.SIGTERM)
    if verb == "block":
        ctypes.PyDLL(None).system(b"until [ -e go ]; do sleep 0.05; done")  # keeps the interpreter's lock
    if verb in ("wait", "hang", "block"):
        while not os.path.exists("go"):
            yield verb == "hang"
        verb, _, rest = rest.partition(" ")
    if verb != "ok":
        errors = {"fail": OSError(rest), "retry": narad.Retry(delay, rest), "reject": narad.Reject(rest)}
        raise narad.Postpone(delay) if verb == "postpone" else errors[verb]


def report(error):
    print(error, file=sys.stderr, flush=True)
    return 1


async def work_on_asyncio():
    async def handle(delivery):
        for is_stubborn in pauses(delivery, stop):
            try:
                await asyncio.sleep(0.05)
            except asyncio.CancelledError:
                if not is_stubborn or code:
                    raise

    code = 0
    async with narad.Client() as client:
        for topics in lists:
            stop = asyncio.Event() if "COUNT" in os.environ else None
            try:
                await client.work(topics, handle, stop=stop, **options)
            except (narad.NaradError, ValueError) as error:
                code = report(error)
    return code


def work_on_threads():
    def handle(delivery):
        for _ in pauses(delivery, stop):
            time.sleep(0.05)

    code = 0
    with narad.BlockingClient() as client:
        for topics in lists:
            stop = threading.Event() if "COUNT" in os.environ else None
            try:
                client.work(topics, handle, stop=stop, **options)
            except (narad.NaradError, ValueError) as error:
                code = report(error)
    return code


logging.basicConfig(level=logging.INFO, format="%(message)s")
sys.exit(asyncio.run(work_on_asyncio()) if kind == "asyncio" else work_on_threads())
