"""Runs a worker's handlers.

The asyncio client runs them as tasks; the blocking client has threads.
"""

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

#: How long a cancelled handler may clean up before its record is given back.
CLEANUP_S = 1.0


class WorkerHooks(NamedTuple):
    """The parts of a worker that its runner uses."""

    jobs: JobTable
    #: Returns whether this job may start. Any thread may call it.
    may_start: Callable[[Delivery], bool]
    #: Called on the event loop when no job is ready, or none may start.
    advance: Callable[[], None]
    #: Called on the event loop with a job that has ended in anything but a plain success.
    take_over_job: Callable[[Delivery, BaseException | None], None]
    #: Called after each handler that ran on the event loop. None without a time limit.
    check_time: Callable[[LeaseState], None] | None
    #: Called on the only handler's thread while `jobs.is_polling`, to ack and poll from there.
    #: Returns whether `advance` has to be called. None if that thread cannot poll.
    poll_inline: Callable[[Delivery], bool] | None


class Runner(Protocol):
    """Calls the handler for the jobs of a `JobTable`. Its methods are called on the event loop."""

    def attach(self, hooks: WorkerHooks) -> None:
        """Connects the runner to its worker, before any other method is called."""

    def start(self) -> None:
        """Starts the ready jobs, as far as slots are free."""

    async def interrupt(self, delivery: Delivery) -> BaseException | None:
        """Tries to stop a handler that is past the time limit.

        Returns what the handler has raised, if any.
        """

    def stop_lost(self, lease_state: LeaseState) -> None:
        """Tries to stop a handler whose lease has ended, and does not wait for it."""

    def wind_down(self) -> None:
        """Prepares for the worker's stop, after which no further job starts."""

    def cancel(self) -> None:
        """Ends the handlers, or gives up those that cannot be ended."""


class HandlerTasks:
    """A `Runner` that gives each job a task of its own, with a copy of the worker's context."""

    def __init__(self, handler: Callable[[Delivery], Awaitable[object]]) -> None:
        check_handler(handler)
        self._handler = handler
        self._pid = os.getpid()
        self._tasks: dict[LeaseState, asyncio.Task[BaseException | None]] = {}

    def attach(self, hooks: WorkerHooks) -> None:
        """Connects the runner to its worker, and captures the context that handlers will run in."""
        self._hooks = hooks
        self._jobs = hooks.jobs
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()

    def start(self) -> None:
        """Creates a task for each job that may start."""
        while delivery := self._jobs.take():
            task = self._context.run(spawn, self._run(delivery), self._loop)
            self._tasks[delivery._lease_state] = task

    async def _run(self, delivery: Delivery) -> BaseException | None:
        """Runs the handler for one job, and then ends the job.

        It returns the job's exception and does not raise it, since a task that raises `SystemExit`
        would end the event loop. That is `Unread` if the handler was not called, which has the
        record given back uncounted.
        """
        lease_state = delivery._lease_state
        error = None
        try:
            # The job is checked again, since other handlers may have run since it was taken.
            lease_state.began_at = time.monotonic()
            is_overdue = lease_state.began_at >= lease_state.start_by
            if lease_state.is_gone or is_overdue or not self._hooks.may_start(delivery):
                raise Unread

            work = self._handler(delivery)
            if not inspect.isawaitable(work):
                # This raises for a generator. `work` is no coroutine, so that needs no message.
                check_result(work, coroutine_message="", error=NeverRan)
                raise WrongHandler("the handler must be async; BlockingClient takes plain functions")

            result = await work
            if result is not None:
                check_result(result, "the handler has returned a coroutine that never ran; await it")
        except BaseException as raised:
            if isinstance(raised, GeneratorExit) and asyncio.current_task(self._loop) is not self._tasks[lease_state]:
                raise  # it comes from the garbage collector, and not from the handler
            error = raised

        if self._pid != os.getpid():  # the handler has forked, and this is its child
            exit_child(error)
        if self._hooks.check_time and not isinstance(error, Unread):
            self._hooks.check_time(lease_state)  # warns if a blocked event loop hid an overrun

        self._end(delivery, error)
        return error

    def _end(self, delivery: Delivery, error: BaseException | None) -> None:
        """Records how a job has ended.

        After a success it starts the next job, or lets the worker poll. The worker takes over any
        job that cannot be acked, to settle it.
        """
        del self._tasks[delivery._lease_state]
        is_success = self._jobs.end(delivery, has_returned=error is None)
        if not is_success:
            self._hooks.take_over_job(delivery, error)
            return

        if self._jobs.ready:
            self.start()
        if not self._jobs.ready:
            self._hooks.advance()

    async def interrupt(self, delivery: Delivery) -> BaseException | None:
        """Cancels a handler, waits briefly for its cleanup, and returns what it has raised.

        Returns None if the handler had ended already, has returned, or is still running.
        """
        task = self._tasks.get(delivery._lease_state)
        if task is None:
            return None

        task.cancel()
        await asyncio.wait([task], timeout=CLEANUP_S)
        if task.done() and not task.cancelled():
            return task.result()
        return None

    def stop_lost(self, lease_state: LeaseState) -> None:
        """Cancels the handler of a job whose lease has ended."""
        task = self._tasks.get(lease_state)

        # A handler that is past the time limit has been cancelled already, and may be cleaning up.
        if task and not lease_state.is_timed_out:
            lease_state.is_interrupted = True
            task.add_done_callback(partial(self._end_if_never_begun, lease_state))
            task.cancel()

    def wind_down(self) -> None:
        """Makes sure that every job ends, even if its task is cancelled before it begins.

        Such a task reports nothing by itself, and the worker would wait for it.
        """
        for lease_state, task in self._tasks.items():
            task.add_done_callback(partial(self._end_if_never_begun, lease_state))

    def _end_if_never_begun(self, lease_state: LeaseState, _: object) -> None:
        """Ends the job of a finished task as unread, if the task was cancelled before it began.

        Only such a task is still in `_tasks`, since one that has begun ends its job itself.
        """
        if lease_state in self._tasks:
            self._end(self._jobs.running[lease_state], Unread())

    def cancel(self) -> None:
        """Cancels all handlers."""
        for task in self._tasks.values():
            task.cancel()
