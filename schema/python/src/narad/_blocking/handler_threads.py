"""The threads on which a blocking worker calls its handler.

They go from job to job without the event loop. A `ThreadPoolExecutor` would not do: it refuses work
once the main thread has ended, makes the children that its threads fork exit with an error, and is
waited for even after a second Ctrl-C.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import os
import threading
from collections.abc import Callable

from .._process import fork, green
from .._records import Delivery
from .._worker.handlers import NO_GENERATOR, NeverRan, Unread, WrongHandler, check_handler, check_result
from .._worker.leases import LeaseState
from .._worker.runner import WorkerHooks

_NOT_ASYNC = "the handler must be a plain function; Client takes async ones"
#: The two messages with which an idle thread is woken.
_LOOK_FOR_JOBS = True
_END = False


class HandlerThreads:
    """A `Runner` that calls the handler on threads, which are greenlets if `threading` is patched.

    It starts a thread whenever all are busy. The slots bound their number.
    """

    def __init__(self, handler: Callable[[Delivery], object]) -> None:
        check_handler(handler)
        if inspect.iscoroutinefunction(handler):
            raise WrongHandler(_NOT_ASYNC)
        if inspect.isgeneratorfunction(handler):
            raise WrongHandler(NO_GENERATOR)
        self._handler = handler
        self._pid = os.getpid()
        #: The way to the greenlets' thread. None if the handlers run on real threads.
        self._mailbox = green.mailbox() if green.patched("threading") else None
        self._hooks: WorkerHooks | None = None

        #: Idle threads wait at this queue, and each message wakes one of them.
        self._wakeups = self._mailbox.queue() if self._mailbox else green.NativeQueue()
        self._thread_count = 0
        #: Whether a thread is being woken. Each thread wakes the next, so quick jobs wake few
        #: threads.
        self._is_wakeup_pending = False
        #: Whether the event loop has yet to run the `_advance` that a thread has asked for.
        self._is_advance_pending = False

    def are_native(self) -> bool:
        """Returns whether the handlers run on real threads, and not in greenlets."""
        return self._mailbox is None

    def are_busy(self) -> bool:
        """Returns whether any handler is running.

        Handlers that are past the time limit do not count, since they may never end.
        """
        if self._hooks is None:
            return False

        running = self._hooks.jobs.running_in_time()
        return any(not delivery._lease_state.ended_at for delivery in running)

    def attach(self, hooks: WorkerHooks) -> None:
        """Connects the runner to its worker, and captures the context for callbacks."""
        self._hooks = hooks
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()

    def start(self) -> None:
        """Starts as many threads as the jobs need, and wakes one if a job is ready.

        If a thread fails to start, the next ready job fails with an error that ends the worker.
        """
        assert self._hooks
        jobs = self._hooks.jobs
        try:
            while self._thread_count < min(len(jobs.ready) + len(jobs.running), jobs.slots):
                self._start_thread(self._hooks)
        except RuntimeError as cause:
            delivery = jobs.take()
            if delivery:
                error = NeverRan(f"no thread can be started for the handler: {cause}; lower concurrency")
                error.__cause__ = cause
                jobs.end(delivery, has_returned=False)
                self._call_on_loop(self._hooks.take_over_job, delivery, error)

        if jobs.ready and not self._is_wakeup_pending:
            self._is_wakeup_pending = True
            self._run_for_handlers(functools.partial(self._wakeups.put, _LOOK_FOR_JOBS))

    async def interrupt(self, delivery: Delivery) -> None:
        """Does nothing, since a thread cannot be stopped."""

    def stop_lost(self, lease_state: LeaseState) -> None:
        """Does nothing. The handler has to check `lease_lost` itself."""

    def wind_down(self) -> None:
        """Does nothing, since the threads check for a stop before each job."""

    def cancel(self) -> None:
        """Gives up the running handlers, since threads cannot be ended.

        Their jobs are neither acked nor nacked, so their leases will run out.
        """
        assert self._hooks
        for delivery in self._hooks.jobs.abandon():
            delivery._lease_state.mark_unsettled("the worker was interrupted while the handler ran")

    def close(self) -> None:
        """Tells each thread to end once its handler has returned."""
        for _ in range(self._thread_count):
            self._run_for_handlers(functools.partial(self._wakeups.put, _END))

    def _run_for_handlers(self, action: green.Job) -> None:
        """Runs `action` at once, or on the greenlets' thread if handlers are greenlets.

        The event loop must use `_wakeups` through this, since only that thread may wake greenlets.
        """
        if self._mailbox:
            self._mailbox.post(action)
        else:
            action()

    def _start_thread(self, hooks: WorkerHooks) -> None:
        """Starts one more thread or greenlet for handlers."""
        if self._mailbox:
            self._mailbox.post(functools.partial(self._mailbox.spawn, self._serve, hooks))
        else:
            name = f"narad-handler_{self._thread_count}"
            threading.Thread(target=self._serve, args=[hooks], name=name, daemon=True).start()
        self._thread_count += 1

    def _call_on_loop(self, callback: Callable[..., None], *args: object) -> None:
        """Has the event loop call `callback` soon, in the worker's context."""
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(callback, *args, context=self._context)

    def _request_advance(self, hooks: WorkerHooks) -> None:
        """Has the event loop call `Worker.advance`, unless such a request is pending already.

        That sends the acks that are due, and lets the worker poll for its free slots.
        """
        if not self._is_advance_pending:
            self._is_advance_pending = True
            self._call_on_loop(self._advance, hooks)

    def _advance(self, hooks: WorkerHooks) -> None:
        """Advances the worker for `_request_advance`, on the event loop.

        The flag is cleared first, so that a request which comes during the advance is not lost.
        """
        self._is_advance_pending = False
        hooks.advance()

    def _serve(self, hooks: WorkerHooks) -> None:
        """Runs jobs each time that it is woken, until it is told to end.

        This is a thread's main function.
        """
        while self._wakeups.get() is not _END:
            # Greenlets survive a fork, and must not take the parent's jobs.
            if self._pid != os.getpid():
                return
            self._is_wakeup_pending = False
            self._run_jobs(hooks)

    def _run_jobs(self, hooks: WorkerHooks) -> None:
        """Runs one ready job after another on this thread, until none may start.

        A job that cannot be acked goes to the event loop, which settles it. A worker's only thread
        may also ack and poll by itself, with `hooks.poll_inline`.
        """
        jobs = hooks.jobs
        has_run = False

        while delivery := jobs.take():
            has_run = True
            if jobs.ready:
                # Another thread can take the next job while this one is busy.
                if not self._is_wakeup_pending and len(jobs.running) < jobs.slots:
                    self._is_wakeup_pending = True
                    self._wakeups.put(_LOOK_FOR_JOBS)
            elif jobs.succeeded:  # earlier jobs' acks, or a poll, may be due during this job
                self._request_advance(hooks)

            error = self._call_handler(delivery)

            if self._pid != os.getpid():
                # This is a forked child. It exits if this handler has forked it. Other greenlets,
                # which survive a fork too, just end.
                if not self._mailbox or fork.forked_by == threading.get_ident():
                    fork.exit_child(error)
                return

            is_success = jobs.end(delivery, has_returned=error is None, may_poll=hooks.poll_inline is not None)
            if not is_success:
                self._call_on_loop(hooks.take_over_job, delivery, error)
            elif hooks.poll_inline and jobs.is_polling:
                needs_advance = hooks.poll_inline(delivery)
                if needs_advance:
                    self._request_advance(hooks)

        if has_run:
            self._request_advance(hooks)

    def _call_handler(self, delivery: Delivery) -> BaseException | None:
        """Calls the handler, and returns what it has raised, or None.

        For a job whose lease is gone, it returns `Unread` without calling the handler. It returns
        `NeverRan` if the handler has only made a coroutine or a generator.
        """
        if delivery._lease_state.is_gone:
            return Unread()

        try:
            result = self._handler(delivery)
            if result is not None:
                check_result(result, _NOT_ASYNC, NeverRan)
        except BaseException as raised:
            return raised
        return None
