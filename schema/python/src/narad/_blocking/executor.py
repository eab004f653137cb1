"""Decides on which thread a blocking call runs.

A caller that is alone takes the client for itself, and runs its call's coroutine *inline*, on its
own thread. A call that needs the event loop, for a dial, a pause or a long wait, moves there in
mid-run. Calls that overlap run on the event loop, which batches them. Between inline calls the
client is *detached*: the event loop does not watch its sockets.

An inline call touches nothing but its client, and no other call is under way there. So an exception
from a signal handler can corrupt only that client's state, and the client is then replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar

from .._client.calls import Calls
from .._errors import NaradError, is_foreign
from .._process import fork, green
from .background import call_in_background

T = TypeVar("T")
#: A function that begins a call on a client, and returns its coroutine.
Start = Callable[[Calls], Coroutine[Any, Any, T]]

#: After calls have overlapped, the client stays on the event loop for this long, since each inline
#: call could hold up the next call.
_CONTENDED_S = 0.1
#: An inline call that keeps the client this long is in a signal handler or a debugger, and may be
#: waiting for the other callers.
_STUCK_S = 1.0


class _SharedClient:
    """A client, and who has it: the event loop, one inline caller, or nobody."""

    def __init__(self, client: Calls) -> None:
        self.client = client
        self.is_on_loop = True
        #: How many calls and background tasks on the event loop are using the client.
        self.users = 0
        #: The thread that is running a call inline, if any.
        self.inline_thread_id: int | None = None
        #: Whether a signal handler has interrupted the inline call to make a call of its own, so
        #: that waiting for the inline call is of no use.
        self.is_stuck = False
        #: Holds one item while the client is free. `pop` is atomic, so only one taker gets it.
        self._token: list[None] = []

    def try_acquire(self) -> bool:
        """Takes the client if it is free, and returns whether it was. It never blocks."""
        try:
            self._token.pop()
        except IndexError:
            return False
        return True

    def release(self) -> None:
        """Makes the client free for the next caller, or for the event loop."""
        self.inline_thread_id = None
        self._token.append(None)

    def detach(self) -> None:
        """Takes the client off the event loop, and makes it free for inline calls."""
        self.client._state.detach()
        self.is_on_loop = False
        self.release()

    def attach(self) -> None:
        """Puts the client on the event loop. The caller must have acquired it."""
        self.inline_thread_id = None
        self.is_stuck = False
        self.is_on_loop = True
        self.client._state.attach()


class _Resumed(Generic[T]):
    """Lets a coroutine that has already begun be awaited, which `await` itself refuses."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, T]:
        return self._work.__await__()


def is_expected_error(error: BaseException) -> bool:
    """Returns whether the package has raised this on purpose, so that the client is intact."""
    return not is_foreign(error) and isinstance(error, (NaradError, TypeError, ValueError, RuntimeError))


class CallExecutor:
    """Runs the calls of one blocking client, inline or on the event loop.

    `_start_with`, `begin` and `_release` run on the callers' threads, and all other methods on the
    event loop.
    """

    def __init__(self, client: Calls) -> None:
        client._channel.loop_access = self._loop_access
        self._start_with(client)
        _executors.add(self)

    def _start_with(self, client: Calls) -> None:
        """Starts afresh with `client` on the event loop, and no call under way.

        It is only for a new executor and for a forked child, since it forgets the calls that are
        running or waiting. `_replace_client` changes the client while there are calls.
        """
        self._shared = _SharedClient(client)
        #: How many calls and background tasks use the client on the event loop, or wait for it.
        self._loop_users = 0
        #: How many of those are calls.
        self._loop_calls = 0
        #: A future for each task that is in `_wait_for_change`.
        self._waiters: set[asyncio.Future[None]] = set()
        #: Until when the client stays on the event loop, because calls have overlapped.
        self._contended_until = 0.0

    @property
    def client(self) -> Calls:
        """The current client. It changes when an interrupted or stuck one is replaced."""
        return self._shared.client

    def begin(self, start: Start[T]) -> T | Coroutine[Any, Any, T]:
        """Runs a call inline as far as it can.

        Returns the call's result, or else a coroutine for all or the rest of it, which the caller
        must have the event loop run at once.
        """
        shared = self._shared

        # A greenlet never runs a call inline, since it must not block its thread.
        if self._loop_users or green.mailbox() or not shared.try_acquire():
            # If this thread has the client already, a signal handler has interrupted that call.
            if shared.inline_thread_id == green.native_thread_id():
                shared.is_stuck = True
            return self.run(start)

        try:
            shared.inline_thread_id = green.native_thread_id()
            work = start(shared.client)
            work.send(None)  # this runs the coroutine until it ends or first suspends
        except StopIteration as end:  # the call has finished without the event loop
            self._release(shared)
            result: T = end.value
            return result
        except BaseException as error:
            if is_expected_error(error):
                self._release(shared)
            else:
                call_in_background(self._discard, shared)
            raise
        return self._continue_on_loop(shared, work)

    def _release(self, shared: _SharedClient) -> None:
        """Frees the client after an inline call.

        The event loop is told if a task there waits for the client, or has replaced it. That check
        comes after the release, so that a task which comes in between is not missed.
        """
        shared.release()
        if self._loop_users or shared is not self._shared:
            call_in_background(self._on_released, shared)

    async def run(self, start: Start[T]) -> T:
        """Runs a whole call on the event loop, once the client is there."""
        self._loop_calls += 1
        try:
            # After calls have overlapped, the client stays on the event loop for a while.
            if self._loop_calls > 1 or self._shared.inline_thread_id:
                self._contended_until = time.monotonic() + _CONTENDED_S
            shared = await self._acquire_for_loop()
            try:
                return await start(shared.client)
            finally:
                self._release_from_loop(shared)
        finally:
            self._loop_calls -= 1

    async def _continue_on_loop(self, shared: _SharedClient, work: Coroutine[Any, Any, T]) -> T:
        """Moves the client to the event loop, and runs the rest of an inline call there."""
        shared.attach()
        # The call is counted as `run` and `_acquire_for_loop` would have counted it.
        shared.users += 1
        self._loop_users += 1
        self._loop_calls += 1
        self._wake_waiters()
        try:
            # If `shared` was replaced meanwhile, a `close` has reached only its successor.
            if self.client._channel.is_closed:
                shared.client.close()
            return await _Resumed(work)
        finally:
            self._loop_calls -= 1
            self._release_from_loop(shared)

    @contextlib.asynccontextmanager
    async def _loop_access(self) -> AsyncIterator[None]:
        """Keeps the client on the event loop for background work, such as listing the members."""
        shared = await self._acquire_for_loop()
        try:
            yield
        finally:
            self._release_from_loop(shared)

    async def _acquire_for_loop(self) -> _SharedClient:
        """Brings the client to the event loop, counts the caller as a user, and returns the client.

        It waits for an inline call to end. It replaces the client if that call is *stuck*: it takes
        over `_STUCK_S`, or a signal handler has interrupted it to make a call of its own. The
        caller must pass the result to `_release_from_loop`.
        """
        # Counting comes first: no further call then begins inline, and `_release` wakes this task.
        self._loop_users += 1
        stuck_at = time.monotonic() + _STUCK_S
        try:
            while not self._shared.is_on_loop:
                shared = self._shared
                if shared.try_acquire():
                    shared.attach()
                    continue

                left_s = stuck_at - time.monotonic()
                if shared.is_stuck or left_s <= 0:
                    self._replace_client()
                else:
                    await self._wait_for_change(left_s)
        except BaseException:
            self._loop_users -= 1
            raise

        shared = self._shared
        shared.users += 1
        return shared

    def _release_from_loop(self, shared: _SharedClient) -> None:
        """Ends one use of the client on the event loop.

        After the last use, a client that was replaced is closed. The current one is detached for
        inline calls, if it is idle and calls have not overlapped lately.
        """
        shared.users -= 1
        self._loop_users -= 1

        if shared is not self._shared:
            if not shared.users:
                shared.client.close()
            return

        if self._loop_users or time.monotonic() < self._contended_until:
            return
        if shared.client._state.is_idle():
            shared.detach()

    async def _wait_for_change(self, limit_s: float) -> None:
        """Waits until the client is released, moved or replaced, for `limit_s` at most."""
        changed = asyncio.get_running_loop().create_future()
        self._waiters.add(changed)
        try:
            await asyncio.wait([changed], timeout=limit_s)
        finally:
            self._waiters.discard(changed)

    def _wake_waiters(self) -> None:
        """Wakes everything that is in `_wait_for_change`."""
        while self._waiters:
            waiter = self._waiters.pop()
            waiter.set_result(None)

    def _on_released(self, shared: _SharedClient) -> None:
        """Wakes those who wait for a released client, and closes it if it was replaced."""
        if shared is not self._shared and shared.try_acquire():
            shared.client.close()
        self._wake_waiters()

    def _replace_client(self) -> None:
        """Gives further calls a client with new connections.

        The old one is closed when its call has ended.
        """
        # An inline call that was interrupted at the wrong moment never releases its client. So the
        # old client is also closed when nothing refers to it any more.
        finalizer = weakref.finalize(self._shared, call_in_background, self.client.close)
        finalizer.atexit = False  # type: ignore[misc]

        self._shared = _SharedClient(self.client._with_new_connections())
        self._wake_waiters()

    def _discard(self, shared: _SharedClient) -> None:
        """Replaces and closes a client whose inline call was interrupted.

        It is only closed if it has been replaced already. The end of its connection also cancels
        that call, and the node gives back the records of an answer that has not arrived.
        """
        if shared is self._shared:
            self._replace_client()
        shared.client.close()

    def discard_client_of(self, thread_id: int) -> None:
        """Discards the client if this thread still has it.

        That happens if a caller is interrupted while it passes its call, or the client, to the
        event loop.
        """
        if self._shared.inline_thread_id == thread_id:
            self._discard(self._shared)


class ClientOnLoop:
    """Stands in for the client in a blocking worker, whose calls all begin on the event loop."""

    def __init__(self, executor: CallExecutor, *, retries_endlessly: bool = False) -> None:
        self._executor = executor
        self._retries_endlessly = retries_endlessly
        self._isolation = executor.client._isolation
        self._known_nodes = executor.client._known_nodes
        self._give_up_s = executor.client._give_up_s

    def _with_endless_retries(self) -> ClientOnLoop:
        """Returns a proxy whose calls never give up retrying."""
        return ClientOnLoop(self._executor, retries_endlessly=True)

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        """Returns a function that runs the client's method `name` through the executor."""

        def call(*args: object, **named: object) -> Coroutine[Any, Any, Any]:
            return self._executor.run(lambda client: self._method(client, name)(*args, **named))

        return call

    def _method(self, client: Calls, name: str) -> Any:
        """Returns the method `name` of the client, or of its copy with endless retries."""
        if self._retries_endlessly:
            client = client._with_endless_retries()
        return getattr(client, name)


_executors: weakref.WeakSet[CallExecutor] = weakref.WeakSet()


@fork.in_child
def _reset_executors() -> None:
    """Resets each executor in a forked child, where the parent's calls do not run.

    Each client has already reset its own state.
    """
    for executor in _executors:
        executor._start_with(executor.client)
