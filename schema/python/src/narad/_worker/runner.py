"""What runs a worker's handlers. Here they are tasks; a blocking client has threads."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, Protocol

from .._connection.waiting import spawn
from .._process.fork import exit_child
from .._records import Delivery
from .handlers import NeverRan, Unread, WrongHandler, check_handler, check_result
from .jobs import Jobs
from .leases import Hold

#: How long a cancelled handler may clean up before its record goes back.
CLEANUP_S = 1.0


class Link(NamedTuple):
    """What a runner needs of its worker."""

    jobs: Jobs
    may_start: Callable[[Delivery], bool]
    #: On the event loop: no job is ready, or none may start.
    look: Callable[[], None]
    #: On the event loop: takes a job whose end is no plain success.
    take_over: Callable[[Delivery, BaseException | None], None]
    #: After each handler on the event loop, if there is a time limit.
    check_time: Callable[[Hold], None] | None
    #: On the only handler's thread, while `jobs.is_polling`. None if that thread cannot poll.
    poll_here: Callable[[Delivery], bool] | None


class Runner(Protocol):
    """Its methods are called on the event loop."""

    def attach(self, link: Link) -> None: ...

    def start(self) -> None:
        """Has the ready jobs started, as far as slots are free."""

    async def interrupt(self, delivery: Delivery) -> BaseException | None:
        """Tries to stop a handler that is past the time limit. Returns how that has ended."""

    def stop_lost(self, hold: Hold) -> None:
        """Tries to stop a handler whose lease has ended, and does not wait for it."""

    def wind_down(self) -> None:
        """No further job starts."""

    def cancel(self) -> None:
        """Ends the handlers, or gives up those that cannot be ended."""


class HandlerTasks:
    """Each job gets a task of its own, with a copy of the worker's context."""

    def __init__(self, handler: Callable[[Delivery], Awaitable[object]]) -> None:
        check_handler(handler)
        self._handler = handler
        self._pid = os.getpid()
        self._tasks: dict[Hold, asyncio.Task[BaseException | None]] = {}

    def attach(self, link: Link) -> None:
        self._link = link
        self._jobs = link.jobs
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()

    def start(self) -> None:
        while delivery := self._jobs.take():
            self._tasks[delivery._hold] = self._context.run(spawn, self._run(delivery), self._loop)

    async def _run(self, delivery: Delivery) -> BaseException | None:
        """Returns what the handler raises, since a task that raises SystemExit would end the event loop."""
        hold = delivery._hold
        error = None
        try:
            # Other handlers may have run since it was taken.
            hold.began = time.monotonic()
            if hold.gone or hold.began >= hold.start_by or not self._link.may_start(delivery):
                raise Unread

            work = self._handler(delivery)
            if not inspect.isawaitable(work):
                check_result(work, "", NeverRan)
                raise WrongHandler("the handler must be async; BlockingClient takes plain functions")
            if (result := await work) is not None:
                check_result(result, "the handler has returned a coroutine that never ran; await it")
        except BaseException as raised:
            if isinstance(raised, GeneratorExit) and asyncio.current_task(self._loop) is not self._tasks[hold]:
                raise  # from the garbage collector, and not from the handler
            error = raised

        if self._pid != os.getpid():
            exit_child(error)
        if self._link.check_time and not isinstance(error, Unread):
            self._link.check_time(hold)
        self._end(delivery, error)
        return error

    def _end(self, delivery: Delivery, error: BaseException | None) -> None:
        del self._tasks[delivery._hold]
        if not self._jobs.end(delivery, error is None):
            return self._link.take_over(delivery, error)

        if self._jobs.ready:
            self.start()
        if not self._jobs.ready:
            self._link.look()

    async def interrupt(self, delivery: Delivery) -> BaseException | None:
        if not (task := self._tasks.get(delivery._hold)):
            return None

        task.cancel()
        await asyncio.wait([task], timeout=CLEANUP_S)
        return task.result() if task.done() and not task.cancelled() else None

    def stop_lost(self, hold: Hold) -> None:
        # One that is past the time limit has been cancelled already, and may be cleaning up.
        if (task := self._tasks.get(hold)) and not hold.timed_out:
            hold.is_interrupted = True
            task.add_done_callback(partial(self._end_unbegun, hold))
            task.cancel()

    def wind_down(self) -> None:
        # A task that is cancelled before it begins reports nothing, and the worker would wait for it.
        for hold, task in self._tasks.items():
            task.add_done_callback(partial(self._end_unbegun, hold))

    def _end_unbegun(self, hold: Hold, _: object) -> None:
        if hold in self._tasks:
            self._end(self._jobs.running[hold], Unread())

    def cancel(self) -> None:
        for task in self._tasks.values():
            task.cancel()
