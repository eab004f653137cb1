"""A worker whose handler forks in many ways. Arguments: the kind of worker, and a topic with a record for each way."""

import asyncio
import multiprocessing
import os
import signal
import sys
import time
from concurrent.futures import ProcessPoolExecutor

import narad

kind, topic = sys.argv[1:]
fork = multiprocessing.get_context("fork")
done = []


def terminate():
    for _ in range(10):  # at once: the signal arrives before the child has run anything
        child = fork.Process(target=time.sleep, args=(600,))
        child.start()
        child.terminate()
        child.join(30)
        code = child.exitcode
        child.kill()
        assert code == -signal.SIGTERM, code
    with fork.Pool(2) as pool:
        pool.apply_async(time.sleep, (600,))
        assert pool.apply(abs, (-1,)) == 1


def in_child(delivery):
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert signal.set_wakeup_fd(-1) == -1
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
    assert narad.BlockingClient().members()

    async def both():
        async with narad.Client() as new:
            assert await new.members()
            if kind != "plain":
                assert await client.members()

    asyncio.run(both())
    if kind == "plain":
        assert client.members()
    return delivery


def use_clients(delivery):
    with ProcessPoolExecutor(1, fork) as pool:
        assert pool.submit(in_child, delivery).result() == delivery
    child = fork.Process(target=in_child, args=(delivery,))
    child.start()
    child.join()
    assert child.exitcode == 0, child.exitcode


def handle(delivery):
    way = int(delivery.record.value)
    if way == 0:
        terminate()
    elif way == 1:
        use_clients(delivery)
    else:
        error, code = [(None, 0), (SystemExit(7), 7), (KeyError("of the child"), 1)][way - 2]
        if (pid := os.fork()) == 0:
            if error:
                raise error
            return
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == code
    done.append((way, delivery.deliveries))
    if len(done) == 5:
        os.kill(os.getpid(), signal.SIGTERM)


def strictly(delivery):
    try:
        handle(delivery)
    except AssertionError as failure:
        sys.exit(f"failed: {failure!r}")


async def main():
    async def handler(delivery):
        strictly(delivery)

    stop = asyncio.Event() if kind == "event" else None
    if stop:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with client:
        await client.work(topic, handler, concurrency=2, stop=stop)


if kind == "plain":
    client = narad.BlockingClient()
    client.work(topic, strictly)
else:
    client = narad.Client()
    asyncio.run(main())
assert sorted(done) == [(way, 1) for way in range(5)], done
print("ended")
