"""The client for plain code: `Client` on one background thread, which all instances of a process share."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import inspect
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, TypeVar

from ._client import LAST_OFFSET, Client
from ._credentials import Credentials
from ._errors import Retry
from ._records import Delivery, Replayed
from ._worker import Worker, WrongHandler, stop_on_signal

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    P = ParamSpec("P")
T = TypeVar("T")

#: How often a worker looks at its `threading.Event`, which asyncio cannot wait for.
_STOP_CHECK_S = 0.05


class _Background:
    def __init__(self) -> None:
        self.pid = os.getpid()
        #: Kept until closed, so that no other thread frees their connections.
        self.clients: set[Client] = set()
        self._lock = threading.Lock()
        self._loop: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(target=self._run, name="narad", daemon=True)

    def loop(self) -> asyncio.AbstractEventLoop:
        if self.pid != os.getpid():
            raise RuntimeError("a client does not survive fork; make a new one in this process")
        with self._lock:
            if self._thread.ident is None:
                self._thread.start()
        return self._loop.result()

    def end(self) -> None:
        if self._thread.is_alive():
            self.loop().call_soon_threadsafe(self._ending.set)
            self._thread.join()

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        except OSError as error:  # no descriptors for an event loop
            self._loop.set_exception(error)

    async def _serve(self) -> None:
        self._ending = asyncio.Event()
        self._loop.set_result(asyncio.get_running_loop())
        await self._ending.wait()
        while self.clients:
            self.clients.pop().close()


# The last is this process's. A child keeps its parent's, because freeing it would close the parent's connections.
_backgrounds = [_Background()]
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: _backgrounds.append(_Background()))
atexit.register(lambda: _backgrounds[-1].end())


def _evaluated(value: Any) -> Any:
    """A caller's generator runs on the caller's thread: it may block, or use the client."""
    return list(value) if isinstance(value, Iterable) and not isinstance(value, (str, bytes, list)) else value


def _blocking(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingClient, P], T]:
    @functools.wraps(method)
    def call(self: BlockingClient, /, *args: Any, **named: Any) -> T:
        named = {name: _evaluated(value) for name, value in named.items()}
        return self._run(functools.partial(method, self._client, *map(_evaluated, args), **named))

    return call


class BlockingClient:
    """`Client` without `await`. Threads can share it; their small batches then share calls."""

    def __init__(
        self,
        servers: Sequence[str] | None = None,
        call_s: float = 10.0,
        give_up_s: float = 60.0,
        *,
        credentials: Credentials | None = None,
    ) -> None:
        self._client = Client(servers, call_s, give_up_s, credentials=credentials)
        self._background = _backgrounds[-1]
        self._background.clients.add(self._client)

    def __enter__(self) -> BlockingClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the connection. Calls that still run fail."""
        if self._background.pid == os.getpid() and self._client in self._background.clients:
            self._run(self._client.__aexit__)
            self._background.clients.discard(self._client)

    produce = _blocking(Client.produce)
    consume = _blocking(Client.consume)
    ack = _blocking(Client.ack)
    nack = _blocking(Client.nack)
    extend = _blocking(Client.extend)
    create_topic = _blocking(Client.create_topic)
    alter_topic = _blocking(Client.alter_topic)
    describe_topic = _blocking(Client.describe_topic)
    delete_topic = _blocking(Client.delete_topic)
    members = _blocking(Client.members)
    move_to = _blocking(Client.move_to)
    moves = _blocking(Client.moves)
    info = _blocking(Client.info)
    _page = _blocking(Client._page)

    def replay(
        self, topic: str, partition: int, start: int = 0, end: int = LAST_OFFSET, from_time_ms: int = 0
    ) -> Iterator[Replayed]:
        """As `Client.replay`."""
        while start < end:
            page, start = self._page(topic, partition, start, end, from_time_ms)
            from_time_ms = 0
            yield from page

    def work(
        self,
        topic: str,
        handler: Callable[[Delivery], object],
        *,
        concurrency: int = 1,
        visibility_ms: int = 30_000,
        retry_delay_ms: int = 1_000,
        stop: threading.Event | None = None,
    ) -> None:
        """As `Client.work`. The handlers run on `concurrency` threads of their own."""
        asked = stop or threading.Event()
        exits: list[BaseException] = []

        def call(delivery: Delivery) -> None:
            try:
                result = handler(delivery)
            except (SystemExit, KeyboardInterrupt) as leaving:  # these would end the shared event loop
                exits.append(leaving)
                raise Retry from None
            except StopIteration as error:  # no future can carry it
                raise RuntimeError("the handler raised StopIteration") from error
            if inspect.iscoroutine(result):
                result.close()
                raise WrongHandler("the handler must be a plain function; Client takes async ones")

        async def run() -> None:
            stopping = asyncio.Event()

            def look() -> None:
                if asked.is_set() or exits:
                    stopping.set()

            async def handle(delivery: Delivery) -> None:
                try:
                    await asyncio.wrap_future(threads.submit(call, delivery))
                finally:
                    look()

            worker = Worker(self._client, topic, handle, concurrency, visibility_ms, retry_delay_ms)
            threads = ThreadPoolExecutor(concurrency, "narad-handler")
            working = asyncio.create_task(worker.run(stopping))
            try:
                while not working.done():
                    look()
                    await asyncio.wait([working], timeout=_STOP_CHECK_S)
                working.result()
            finally:
                working.cancel()
                threads.shutdown(wait=False)

        with contextlib.nullcontext() if stop else stop_on_signal(asked.set):
            self._run(run)
        if exits:
            raise exits[0]

    def _run(self, start: Callable[[], Coroutine[Any, Any, T]]) -> T:
        # Not `run_coroutine_threadsafe`: its chained futures show in the time of every call.
        loop = self._background.loop()
        ended: SimpleQueue[asyncio.Task[T]] = SimpleQueue()
        work = start()
        tasks: list[asyncio.Task[T]] = []

        def begin() -> None:
            tasks.append(loop.create_task(work))
            tasks[0].add_done_callback(ended.put)

        loop.call_soon_threadsafe(begin)
        try:
            task = ended.get()
        except BaseException:  # Ctrl-C
            loop.call_soon_threadsafe(lambda: tasks[0].cancel())
            raise
        if task.cancelled():
            raise CancelledError
        return task.result()
