"""Decides on which thread a blocking call runs.

A caller that is alone borrows the client, and runs its call's coroutine on its own thread. A call that needs the event
loop, for a dial, a pause or a long wait, moves there in mid-run. Calls that overlap run on the event loop, which joins
them.

A borrower touches nothing but its client, and no other call is under way there. So an exception from a signal handler
can tear only that client's state, which is then replaced.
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
from .background import post

T = TypeVar("T")
Start = Callable[[Calls], Coroutine[Any, Any, T]]

#: After calls have overlapped, the client stays on the event loop so long. Each loan could hold the next call up.
_CONTENDED_S = 0.1
#: A borrower that keeps the client so long is in a signal handler or a debugger, and may wait for the other callers.
_STUCK_S = 1.0


class _Loan:
    """A client is on the event loop, with a borrower, or free."""

    def __init__(self, client: Calls) -> None:
        self.client = client
        self.is_on_loop = True
        #: The calls on the event loop that use it.
        self.users = 0
        self.borrower: int | None = None
        self.is_stuck = False
        #: Has an item while the client is free. `pop` is atomic, and a lock could not be abandoned.
        self._free: list[None] = []

    def take(self) -> bool:
        try:
            self._free.pop()
        except IndexError:
            return False
        return True

    def free(self) -> None:
        self.borrower = None
        self._free.append(None)

    def detach(self) -> None:
        self.client._state.detach()
        self.is_on_loop = False
        self.free()

    def attach(self) -> None:
        self.borrower = None
        self.is_stuck = False
        self.is_on_loop = True
        self.client._state.attach()


class _Rest(Generic[T]):
    """Awaits a coroutine that has already begun, which `await` itself refuses."""

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, T]:
        return self._work.__await__()


def is_expected_error(error: BaseException) -> bool:
    """The package has raised it where it meant to, so the client is whole."""
    return not is_foreign(error) and isinstance(error, (NaradError, TypeError, ValueError, RuntimeError))


class CallExecutor:
    """`begin` runs on the callers' threads, and all else on the event loop."""

    def __init__(self, client: Calls) -> None:
        client._channel.loop_access = self._access
        self._start_with(client)
        _lenders.add(self)

    def _start_with(self, client: Calls) -> None:
        self._loan = _Loan(client)
        #: Whatever uses the client on the event loop or waits for it, and the calls among that.
        self._users = self._calls = 0
        self._waiting: set[asyncio.Future[None]] = set()
        self._crowded_until = 0.0

    @property
    def client(self) -> Calls:
        return self._loan.client

    def begin(self, start: Start[T]) -> T | Coroutine[Any, Any, T]:
        """The call's result, or a coroutine that the event loop has to run at once."""
        loan = self._loan
        if self._users or green.mailbox() or not loan.take():  # a greenlet must not block its thread
            loan.is_stuck |= loan.borrower == green.native_thread_id()  # a signal handler has interrupted a call
            return self.run(start)
        try:
            loan.borrower = green.native_thread_id()
            work = start(loan.client)
            work.send(None)
        except StopIteration as end:
            self._give_back(loan)
            result: T = end.value
            return result
        except BaseException as error:
            if is_expected_error(error):
                self._give_back(loan)
            else:
                post(self._discard, loan)
            raise
        return self._go_on(loan, work)

    def _give_back(self, loan: _Loan) -> None:
        loan.free()
        if self._users or loan is not self._loan:
            post(self._on_return, loan)

    async def run(self, start: Start[T]) -> T:
        self._calls += 1
        try:
            if self._calls > 1 or self._loan.borrower:
                self._crowded_until = time.monotonic() + _CONTENDED_S
            loan = await self._enter()
            try:
                return await start(loan.client)
            finally:
                self._leave(loan)
        finally:
            self._calls -= 1

    async def _go_on(self, loan: _Loan, work: Coroutine[Any, Any, T]) -> T:
        loan.attach()
        loan.users += 1
        self._users += 1
        self._calls += 1
        self._wake()
        try:
            if self.client._channel.is_closed:
                loan.client.close()
            return await _Rest(work)
        finally:
            self._calls -= 1
            self._leave(loan)

    @contextlib.asynccontextmanager
    async def _access(self) -> AsyncIterator[None]:
        loan = await self._enter()
        try:
            yield
        finally:
            self._leave(loan)

    async def _enter(self) -> _Loan:
        self._users += 1
        stuck_at = time.monotonic() + _STUCK_S
        try:
            while not (loan := self._loan).is_on_loop:
                if loan.take():
                    loan.attach()
                elif loan.is_stuck or (left_s := stuck_at - time.monotonic()) <= 0:
                    self._replace()
                else:
                    await self._wait(left_s)
        except BaseException:
            self._users -= 1
            raise
        loan.users += 1
        return loan

    def _leave(self, loan: _Loan) -> None:
        loan.users -= 1
        self._users -= 1
        if loan is not self._loan:
            if not loan.users:
                loan.client.close()
        elif not self._users and time.monotonic() >= self._crowded_until and loan.client._state.is_idle():
            loan.detach()

    async def _wait(self, limit_s: float) -> None:
        self._waiting.add(changed := asyncio.get_running_loop().create_future())
        try:
            await asyncio.wait([changed], timeout=limit_s)
        finally:
            self._waiting.discard(changed)

    def _wake(self) -> None:
        while self._waiting:
            self._waiting.pop().set_result(None)

    def _on_return(self, loan: _Loan) -> None:
        if loan is not self._loan and loan.take():
            loan.client.close()
        self._wake()

    def _replace(self) -> None:
        """Further calls get a connection of their own. The borrower's is closed when its call has ended."""
        # A borrower that was interrupted at the wrong moment never gives it back.
        weakref.finalize(self._loan, post, self.client.close).atexit = False  # type: ignore[misc]
        self._loan = _Loan(self.client._with_new_connections())
        self._wake()

    def _discard(self, loan: _Loan) -> None:
        """The end of the connection also cancels the interrupted call, and gives back what that has leased."""
        if loan is self._loan:
            self._replace()
        loan.client.close()

    def discard_client_of(self, thread: int) -> None:
        """For a caller that was interrupted while it passed its call, or the client, to the event loop."""
        if self._loan.borrower == thread:
            self._discard(self._loan)


class ClientOnLoop:
    """Stands for the lender's client in a worker, whose calls all begin on the event loop."""

    def __init__(self, executor: CallExecutor, *, is_patient: bool = False) -> None:
        self._executor = executor
        self._is_patient = is_patient
        self._isolation = executor.client._isolation
        self._known_nodes = executor.client._known_nodes
        self._give_up_s = executor.client._give_up_s

    def _with_endless_retries(self) -> ClientOnLoop:
        return ClientOnLoop(self._executor, is_patient=True)

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        def call(*args: object, **named: object) -> Coroutine[Any, Any, Any]:
            return self._executor.run(
                lambda client: getattr(client._with_endless_retries() if self._is_patient else client, name)(
                    *args, **named
                )
            )

        return call


_lenders: weakref.WeakSet[CallExecutor] = weakref.WeakSet()


@fork.in_child
def _end_loans() -> None:
    """The parent's borrowers and calls are gone. Each client has started anew by itself."""
    for executor in _lenders:
        executor._start_with(executor.client)
