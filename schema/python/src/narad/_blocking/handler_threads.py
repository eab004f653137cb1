"""The threads on which a blocking worker calls its handler. They go from job to job without the event loop.

Not a `ThreadPoolExecutor`: that refuses work once the main thread has ended, makes the children that its threads fork
exit with an error, and is waited for after a second Ctrl-C.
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


class HandlerThreads:
    """Starts a thread whenever all are busy; the slots bound their number. Patched threads are greenlets."""

    def __init__(self, handler: Callable[[Delivery], object]) -> None:
        check_handler(handler)
        if inspect.iscoroutinefunction(handler):
            raise WrongHandler(_NOT_ASYNC)
        if inspect.isgeneratorfunction(handler):
            raise WrongHandler(NO_GENERATOR)
        self._handler = handler
        self._pid = os.getpid()
        self._mailbox = green.mailbox() if green.patched("threading") else None
        self._hooks: WorkerHooks | None = None

        #: Idle threads wait here. True has one look for jobs, and False ends one.
        self._calls = self._mailbox.queue() if self._mailbox else green.NativeQueue()
        self._threads = 0
        #: A call is on its way. Each thread calls the next, so quick jobs wake few threads.
        self._is_calling = False
        self._is_look_due = False

    def are_native(self) -> bool:
        return self._mailbox is None

    def are_busy(self) -> bool:
        """Handlers that are past the time limit do not count, since they may never end."""
        return self._hooks is not None and not all(
            delivery._lease_state.ended_at for delivery in self._hooks.jobs.running_in_time()
        )

    def attach(self, hooks: WorkerHooks) -> None:
        self._hooks = hooks
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()

    def start(self) -> None:
        assert self._hooks
        jobs = self._hooks.jobs
        try:
            while self._threads < min(len(jobs.ready) + len(jobs.running), jobs.slots):
                self._start_thread(self._hooks)
        except RuntimeError as cause:
            if delivery := jobs.take():
                error = NeverRan(f"no thread can be started for the handler: {cause}; lower concurrency")
                error.__cause__ = cause
                jobs.end(delivery, has_returned=False)
                self._post(self._hooks.take_over_job, delivery, error)

        if jobs.ready and not self._is_calling:
            self._is_calling = True
            self._from_loop(functools.partial(self._calls.put, True))

    async def interrupt(self, delivery: Delivery) -> None:
        """A thread cannot be stopped."""

    def stop_lost(self, lease_state: LeaseState) -> None:
        """The handler has to ask `lease_lost`."""

    def wind_down(self) -> None:
        """The threads ask before each job."""

    def cancel(self) -> None:
        assert self._hooks
        for delivery in self._hooks.jobs.abandon():
            delivery._lease_state.mark_unsettled("the worker was interrupted while the handler ran")

    def close(self) -> None:
        """Each thread ends after its handler."""
        for _ in range(self._threads):
            self._from_loop(functools.partial(self._calls.put, False))

    def _from_loop(self, job: green.Job) -> None:
        if self._mailbox:
            self._mailbox.post(job)
        else:
            job()

    def _start_thread(self, hooks: WorkerHooks) -> None:
        if self._mailbox:
            self._mailbox.post(functools.partial(self._mailbox.spawn, self._serve, hooks))
        else:
            name = f"narad-handler_{self._threads}"
            threading.Thread(target=self._serve, args=[hooks], name=name, daemon=True).start()
        self._threads += 1

    def _post(self, callback: Callable[..., None], *args: object) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(callback, *args, context=self._context)

    def _ask_for_look(self, hooks: WorkerHooks) -> None:
        if not self._is_look_due:
            self._is_look_due = True
            self._post(self._look, hooks)

    def _look(self, hooks: WorkerHooks) -> None:
        self._is_look_due = False
        hooks.advance()

    def _serve(self, hooks: WorkerHooks) -> None:
        # Greenlets survive a fork, and must not take the parent's records there.
        while self._calls.get() and self._pid == os.getpid():
            self._is_calling = False
            self._run_jobs(hooks)

    def _run_jobs(self, hooks: WorkerHooks) -> None:
        jobs = hooks.jobs
        has_run = False
        while delivery := jobs.take():
            has_run = True
            if not jobs.ready:
                if jobs.succeeded:  # a poll or their acks may be due
                    self._ask_for_look(hooks)
            elif not self._is_calling and len(jobs.running) < jobs.slots:
                self._is_calling = True
                self._calls.put(True)

            error = self._call(delivery)
            if self._pid != os.getpid():
                if not self._mailbox or fork.forked_by == threading.get_ident():
                    fork.exit_child(error)
                return

            if not jobs.end(delivery, error is None, hooks.poll_inline is not None):
                self._post(hooks.take_over_job, delivery, error)
            elif hooks.poll_inline and jobs.is_polling and not hooks.poll_inline(delivery):
                self._ask_for_look(hooks)

        if has_run:
            self._ask_for_look(hooks)

    def _call(self, delivery: Delivery) -> BaseException | None:
        if delivery._lease_state.is_gone:
            return Unread()
        try:
            if (result := self._handler(delivery)) is not None:
                check_result(result, _NOT_ASYNC, NeverRan)
        except BaseException as raised:
            return raised
        return None
