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
from .jobs import JobTable
from .leases import LeaseState

#: How long a cancelled handler may clean up before its record goes back.
CLEANUP_S = 1.0


class WorkerHooks(NamedTuple):
    """What a runner needs of its worker."""

    jobs: JobTable
    may_start: Callable[[Delivery], bool]
    #: On the event loop: no job is ready, or none may start.
    advance: Callable[[], None]
    #: On the event loop: takes a job whose end is no plain success.
    take_over_job: Callable[[Delivery, BaseException | None], None]
    #: After each handler on the event loop, if there is a time limit.
    check_time: Callable[[LeaseState], None] | None
    #: On the only handler's thread, while `jobs.is_polling`. None if that thread cannot poll.
    poll_inline: Callable[[Delivery], bool] | None


class Runner(Protocol):
    """Its methods are called on the event loop."""

    def attach(self, hooks: WorkerHooks) -> None: ...

    def start(self) -> None:
        """Has the ready jobs started, as far as slots are free."""

    async def interrupt(self, delivery: Delivery) -> BaseException | None:
        """Tries to stop a handler that is past the time limit. Returns how that has ended."""

    def stop_lost(self, lease_state: LeaseState) -> None:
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
        self._tasks: dict[LeaseState, asyncio.Task[BaseException | None]] = {}

    def attach(self, hooks: WorkerHooks) -> None:
        self._hooks = hooks
        self._jobs = hooks.jobs
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()

    def start(self) -> None:
        while delivery := self._jobs.take():
            self._tasks[delivery._lease_state] = self._context.run(spawn, self._run(delivery), self._loop)

    async def _run(self, delivery: Delivery) -> BaseException | None:
        """Returns what the handler raises, since a task that raises SystemExit would end the event loop."""
        lease_state = delivery._lease_state
        error = None
        try:
            # Other handlers may have run since it was taken.
            lease_state.began_at = time.monotonic()
            if (
                lease_state.is_gone
                or lease_state.began_at >= lease_state.start_by
                or not self._hooks.may_start(delivery)
            ):
                raise Unread

            work = self._handler(delivery)
            if not inspect.isawaitable(work):
                check_result(work, "", NeverRan)
                raise WrongHandler("the handler must be async; BlockingClient takes plain functions")
            if (result := await work) is not None:
                check_result(result, "the handler has returned a coroutine that never ran; await it")
        except BaseException as raised:
            if isinstance(raised, GeneratorExit) and asyncio.current_task(self._loop) is not self._tasks[lease_state]:
                raise  # from the garbage collector, and not from the handler
            error = raised

        if self._pid != os.getpid():
            exit_child(error)
        if self._hooks.check_time and not isinstance(error, Unread):
            self._hooks.check_time(lease_state)
        self._end(delivery, error)
        return error

    def _end(self, delivery: Delivery, error: BaseException | None) -> None:
        del self._tasks[delivery._lease_state]
        if not self._jobs.end(delivery, error is None):
            return self._hooks.take_over_job(delivery, error)

        if self._jobs.ready:
            self.start()
        if not self._jobs.ready:
            self._hooks.advance()

    async def interrupt(self, delivery: Delivery) -> BaseException | None:
        if not (task := self._tasks.get(delivery._lease_state)):
            return None

        task.cancel()
        await asyncio.wait([task], timeout=CLEANUP_S)
        return task.result() if task.done() and not task.cancelled() else None

    def stop_lost(self, lease_state: LeaseState) -> None:
        # One that is past the time limit has been cancelled already, and may be cleaning up.
        if (task := self._tasks.get(lease_state)) and not lease_state.is_timed_out:
            lease_state.is_interrupted = True
            task.add_done_callback(partial(self._end_unbegun, lease_state))
            task.cancel()

    def wind_down(self) -> None:
        # A task that is cancelled before it begins reports nothing, and the worker would wait for it.
        for lease_state, task in self._tasks.items():
            task.add_done_callback(partial(self._end_unbegun, lease_state))

    def _end_unbegun(self, lease_state: LeaseState, _: object) -> None:
        if lease_state in self._tasks:
            self._end(self._jobs.running[lease_state], Unread())

    def cancel(self) -> None:
        for task in self._tasks.values():
            task.cancel()
