"""Uses both clients without what Windows lacks. Arguments: "plain", "gevent" or "eventlet", and a topic."""

import _socket
import errno
import importlib
import os
import select
import signal
import stat
import sys


def fstat_of_files_only(number):
    status = fstat(number)
    if stat.S_ISSOCK(status.st_mode):
        raise OSError(errno.EBADF, "Bad file descriptor")
    return status


name, topic = sys.argv[1:]

# `socket` has to be imported after this, since it then defines its substitute for `socketpair`.
del _socket.socketpair
sys.modules.pop("socket", None)

if name == "gevent":
    importlib.import_module("gevent.monkey").patch_all()
elif name == "eventlet":
    importlib.import_module("eventlet").monkey_patch()
else:
    del select.poll

# These go only after the imports, since the libraries ask for the platform's name instead.
asyncio = importlib.import_module("asyncio")
threading = importlib.import_module("threading")
importlib.import_module("capnp")
del os.fork, os.register_at_fork, signal.SIGHUP, signal.pthread_sigmask
fstat = os.fstat
os.fstat = fstat_of_files_only

narad = importlib.import_module("narad")
with narad.BlockingClient() as client:
    client.produce(topic, [narad.Record(b"consumed")])
    assert not client.ack(topic, client.consume(topic, wait_ms=60_000))

    stop = threading.Event()
    client.produce(topic, [narad.Record(b"worked")])
    client.work(topic, lambda _: stop.set(), stop=stop)


async def use_async_client():
    async with narad.Client() as client:
        await client.produce(topic, [narad.Record(b"async")])
        assert not await client.ack(topic, await client.consume(topic, wait_ms=60_000))


asyncio.run(use_async_client())
