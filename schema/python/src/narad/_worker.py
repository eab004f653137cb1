"""The worker loop: leases as many records as there are free handlers, and keeps the leases until those are done."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ._batching import CALL_MAX_ITEMS
from ._connection import log
from ._errors import LEASE_MAX_MS, TRANSIENT, NaradError, Retry
from ._records import Delivery, Lease

if TYPE_CHECKING:
    from ._client import Client, Unsettled

#: Short enough to notice a silent node soon.
_POLL_MS = 10_000
#: After a poll has given up, so that a short `give_up_s` makes no busy loop.
_OUTAGE_PAUSE_S = 1.0
#: The default delay grows to about four minutes.
_DOUBLINGS_MAX = 8
#: One extension can be lost, and the next is still in time.
_EXTENSIONS_PER_LEASE = 3

_stops: list[Callable[[], object]] = []
_former_handlers: dict[int, Any] = {}


class WrongHandler(TypeError):
    """Ends the worker, since every record would fail."""


def _restore_signals() -> None:
    while _former_handlers:
        signal.signal(*_former_handlers.popitem())


def _on_signal(*_: object) -> None:
    _restore_signals()
    for stop in _stops:
        stop()


@contextlib.contextmanager
def stop_on_signal(stop: Callable[[], object]) -> Iterator[None]:
    """The first SIGINT or SIGTERM stops all workers; a second does what it did before."""
    if threading.current_thread() is not threading.main_thread():
        raise ValueError("only the main thread gets signals; pass an event as stop")
    _stops.append(stop)
    if not _former_handlers:
        for number in (signal.SIGINT, signal.SIGTERM):
            _former_handlers[number] = signal.signal(number, _on_signal) or signal.SIG_DFL
    try:
        yield
    finally:
        _stops.remove(stop)
        if not _stops:
            _restore_signals()


@dataclass
class Worker:
    client: Client
    topic: str
    handler: Callable[[Delivery], Awaitable[object]]
    concurrency: int
    visibility_ms: int
    retry_delay_ms: int

    def __post_init__(self) -> None:
        for name, least, most in (
            ("concurrency", 1, CALL_MAX_ITEMS),
            ("visibility_ms", 1, LEASE_MAX_MS),
            ("retry_delay_ms", 0, LEASE_MAX_MS),
        ):
            if type(value := getattr(self, name)) is not int or not least <= value <= most:
                raise ValueError(f"{name} must be an int from {least} to {most}")
        self._held: dict[Lease, Delivery] = {}
        self._running: set[asyncio.Task[None]] = set()

    async def run(self, stop: asyncio.Event) -> None:
        keeping = asyncio.create_task(self._keep())
        fetching = asyncio.create_task(self._fetch(stop))
        stopping = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait([fetching, stopping], return_when=asyncio.FIRST_COMPLETED)
            fetching.cancel()
            await asyncio.wait([fetching, *self._running])
            for task in (fetching, *self._running):
                if not task.cancelled():
                    task.result()
        finally:
            tasks: list[asyncio.Task[Any]] = [keeping, fetching, stopping, *self._running]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _fetch(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            for task in [task for task in self._running if task.done()]:
                self._running.remove(task)
                if not task.cancelled():
                    task.result()
            if len(self._running) >= self.concurrency:
                await asyncio.wait(self._running, return_when=asyncio.FIRST_COMPLETED)
                continue
            for delivery in await self._poll(self.concurrency - len(self._running)):
                self._running.add(asyncio.create_task(self._handle(delivery)))

    async def _poll(self, count: int) -> list[Delivery]:
        try:
            return await self.client.consume(self.topic, count, wait_ms=_POLL_MS, visibility_ms=self.visibility_ms)
        except NaradError as error:
            if error.code not in TRANSIENT:
                raise
            log.warning("%s: cannot consume, still trying: %s", self.topic, error)
        await asyncio.sleep(_OUTAGE_PAUSE_S)
        return []

    async def _handle(self, delivery: Delivery) -> None:
        lease, delay_ms = delivery.lease, None
        self._held[lease] = delivery
        try:
            if not inspect.isawaitable(work := self.handler(delivery)):
                raise WrongHandler("the handler must be async; BlockingClient takes plain functions")
            await work
        except WrongHandler:
            raise
        except Retry as retry:
            delay_ms = retry.delay_ms
        except Exception:
            doublings = min(max(delivery.deliveries - 1, 0), _DOUBLINGS_MAX)
            delay_ms = min(self.retry_delay_ms << doublings, LEASE_MAX_MS)
            log.exception("%s/%d@%d failed; again in %d ms", self.topic, lease.partition, lease.offset, delay_ms)
        finally:
            self._held.pop(lease, None)
        if delay_ms is None:
            await self._settle(self.client.ack(self.topic, [delivery]))
        else:
            await self._settle(self.client.nack(self.topic, [delivery], delay_ms))

    async def _keep(self) -> None:
        while True:
            # A lease whose owner is away is retried for long. That must not hold up the others' next turn.
            turn = asyncio.create_task(self._extend())
            try:
                await asyncio.sleep(self.visibility_ms / 1000 / _EXTENSIONS_PER_LEASE)
            finally:
                turn.cancel()

    async def _extend(self) -> None:
        with contextlib.suppress(NaradError):  # the ack reports a lease that was lost
            await self.client.extend(self.topic, self._held.values(), self.visibility_ms)

    async def _settle(self, call: Awaitable[Unsettled]) -> None:
        try:
            errors = [error for _, error in await call]
        except NaradError as failure:
            errors = [failure]
        for error in errors:
            log.warning("%s: a record may be delivered again: %s", self.topic, error)
