"""Forks while calls are in flight, from several threads and without Python's hooks. The children exit normally."""

import asyncio
import contextlib
import ctypes
import gc
import os
import socket
import sys
import threading
import time

import narad

topic = sys.argv[1]


def connections():
    """The process's TCP connections. /proc/net/tcp can skip some while others are being closed."""
    found = set()
    for number in range(3, 100):
        # The errors are those of a number that is not open, no socket, or not connected.
        with contextlib.suppress(OSError), socket.fromfd(number, socket.AF_INET, socket.SOCK_STREAM) as copy:
            if isinstance(copy.getpeername(), tuple):
                found.add(os.fstat(number).st_ino)
    return found


def child(fork=os.fork, leave=sys.exit):
    if (pid := fork()) == 0:
        assert fork is not os.fork or not connections()
        gc.collect()
        assert client.members() and narad.BlockingClient().members()
        asyncio.run(narad.Client().members())
        client.close()
        leave(0)
    statuses.append(os.waitpid(pid, 0)[1])


async def fork_in_coroutine():
    async with narad.Client() as other:
        await other.info()
        if (pid := os.fork()) == 0:
            sys.exit() if sys.version_info < (3, 12) else os._exit(0)  # later event loops cannot unwind in a child
        statuses.append(os.waitpid(pid, 0)[1])
        await other.produce(topic, [narad.Record(b"for the task")])
        assert not other.repeated


statuses, got = [], []
client = narad.BlockingClient()
client.info()
before = connections()
assert len(before) == 1
time.sleep(0.3)  # without the hooks, a fork is safe only while no other thread wants the interpreter
child(ctypes.PyDLL(None).fork, os._exit)
poller = threading.Thread(target=lambda: got.extend(client.consume(topic, wait_ms=60_000)))
poller.start()
client.info()
child()
thread = threading.Thread(target=child, args=(os.fork, os._exit))
thread.start()
thread.join()
client.produce(topic, [narad.Record(b"for the thread")])
poller.join()
asyncio.run(fork_in_coroutine())
assert statuses == [0] * 4, statuses
assert len(got) == 1 and before <= connections() and not client._executor.client.repeated
