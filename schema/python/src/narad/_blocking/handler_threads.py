"""The threads on which a blocking worker calls its handler.

Not a `ThreadPoolExecutor`: that refuses work once the main thread has ended, makes the children that its threads fork
exit with an error, and is waited for after a second Ctrl-C.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import threading
from collections.abc import Callable

from .._connection.waiting import resolve
from .._process import fork, green
from .._records import Delivery
from .._worker.handlers import NO_GENERATOR, Abandoned, NeverRan, Unread, WrongHandler, check_handler, check_result

_NOT_ASYNC = "the handler must be a plain function; Client takes async ones"


class HandlerThreads:
    """Starts a thread whenever all are busy; the worker bounds their number. Patched threads are greenlets."""

    def __init__(self, handler: Callable[[Delivery], object]) -> None:
        check_handler(handler)
        if inspect.iscoroutinefunction(handler):
            raise WrongHandler(_NOT_ASYNC)
        if inspect.isgeneratorfunction(handler):
            raise WrongHandler(NO_GENERATOR)
        self._handler = handler
        self._pid = os.getpid()
        self._mailbox = green.mailbox() if green.patched("threading") else None
        self._jobs = self._mailbox.queue() if self._mailbox else green.NativeQueue()
        self._threads = 0
        #: The calls that wait for a thread or run on one.
        self._unfinished: dict[asyncio.Future[BaseException | None], Delivery] = {}
        #: Those that wait. Either a thread or a cancellation pops one, which is atomic.
        self._waiting: dict[asyncio.Future[BaseException | None], bool] = {}

    async def call(self, delivery: Delivery) -> None:
        """Raises what the handler raises. That travels as a result, since futures treat some exceptions specially."""
        ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        if len(self._unfinished) >= self._threads:
            try:
                self._start()
            except RuntimeError as cause:
                raise NeverRan(f"no thread can be started for the handler: {cause}; lower concurrency") from cause
            self._threads += 1
        self._unfinished[ended] = delivery
        self._waiting[ended] = True
        self._from_loop(functools.partial(self._jobs.put, (delivery, ended)))
        try:
            error = await ended
        except asyncio.CancelledError:
            raise (Unread if self._waiting.pop(ended, False) else Abandoned) from None
        if error is not None:
            raise error

    def are_native(self) -> bool:
        return self._mailbox is None

    def are_busy(self) -> bool:
        """Handlers that are past the time limit do not count, since they may never end."""
        return not all(one._hold and one._hold.timed_out for one in self._unfinished.copy().values())

    def close(self) -> None:
        """Each thread ends after its handler."""
        for _ in range(self._threads):
            self._from_loop(functools.partial(self._jobs.put, None))

    def _from_loop(self, job: green.Job) -> None:
        if self._mailbox:
            self._mailbox.post(job)
        else:
            job()

    def _start(self) -> None:
        if self._mailbox:
            self._mailbox.post(functools.partial(self._mailbox.spawn, self._serve))
        else:
            threading.Thread(target=self._serve, name=f"narad-handler_{self._threads}", daemon=True).start()

    def _serve(self) -> None:
        # Greenlets survive a fork, and must not take the parent's records there.
        while (job := self._jobs.get()) and self._pid == os.getpid():
            self._run(*job)
            del job  # an idle thread keeps no record

    def _run(self, delivery: Delivery, ended: asyncio.Future[BaseException | None]) -> None:
        error = None
        try:
            if self._waiting.pop(ended, False):
                streak = delivery._hold.streak
                check_result(self._handler(delivery), _NOT_ASYNC, NeverRan)
                while streak and self._pid == os.getpid() and (delivery := streak.advance()):
                    self._unfinished[ended] = delivery
                    check_result(self._handler(delivery), _NOT_ASYNC, NeverRan)
        except BaseException as raised:
            error = raised
        if self._pid == os.getpid():
            self._unfinished.pop(ended, None)
            resolve(ended, error)
        elif not self._mailbox or fork.forked_by == threading.get_ident():
            fork.exit_child(error)
