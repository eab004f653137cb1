"""The client for asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import inspect
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from typing import Any

from ._client.calls import Calls
from ._client.replay import LAST_OFFSET, ReplayCursor
from ._client.state import ClientState, LoopStates
from ._connection.channel import Channel
from ._errors import NaradError
from ._numbers import Millis
from ._process import fork
from ._process.signals import handle_stop_signals
from ._records import Delivery, Replayed
from ._worker.options import Options
from ._worker.runner import HandlerTasks
from ._worker.topics import Topics
from ._worker.window import AHEAD_MAX
from ._worker.worker import Worker


class Client(Calls):
    """Talks to one of `servers` ("host:port"), and to the next or another member when that fails.

    Tasks and threads can share it. Each event loop makes connections of its own, which end when nothing refers to
    the client any more. Every time in ms or seconds can be a timedelta.

    `servers` and `credentials` default to the NARAD_* variables. An attempt may take `call_s` on top of what a
    long poll waits; none is begun after `give_up_s`. The first call connects.
    `context` names a saved context of the command line, in place of the variables; NARAD_CONTEXT yields to them.
    `dedup_ids` gives a random id to each record that has none, so that this client's retries store nothing twice.
    `name` is its name among a topic's consumers; by default NARAD_CONSUMER, or else as in `mailer.py@host:4711`.
    """

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
        await asyncio.sleep(0)  # the connection's task ends, in case this is the event loop's last turn

    def close(self) -> None:
        """Ends the connections of all event loops. Calls that still run fail."""
        self._state.close()
        with contextlib.suppress(RuntimeError):  # no event loop runs here
            self._current_state().close()  # at once, and not in a later turn
        self._states.close()

    def _start_with(self, channel: Channel) -> None:
        """Starts afresh from `channel`, with no state for any event loop."""
        super()._start_with(channel)
        self._states = LoopStates(channel)

        # The finalizer does not run at the exit, since exit functions may use the client.
        self._finalizer = weakref.finalize(self, self._states.close)
        self._finalizer.atexit = False  # type: ignore[misc]

    def _current_state(self) -> ClientState:
        """Returns the state of the running event loop, and creates it at that loop's first call."""
        loop = asyncio.get_running_loop()
        entry = self._states.by_loop.get(loop)
        if entry:
            state, _ = entry
            return state

        fork.notice()
        return self._states.add(loop)

    async def work(
        self,
        topic: Topics,
        handler: Callable[[Delivery], Awaitable[object]],
        *,
        concurrency: int = 1,
        visibility_ms: Millis = 30_000,
        retry_delay_ms: Millis | None = None,
        time_limit: timedelta | None = None,
        stop: asyncio.Event | None = None,
        ahead: int = AHEAD_MAX,
        stop_lost_jobs: bool = False,
    ) -> None:
        """Calls `handler` for each record and extends the lease meanwhile. Acks when it returns, retries if it raises.

        Runs until `stop` is set or, without one, until SIGINT, SIGTERM or SIGHUP. Running handlers finish first; the
        record of one that fails meanwhile goes back uncounted. Then the program's handler from `signal.signal` is
        called. One from `loop.add_signal_handler` runs at once, so it should set `stop`, and not cancel the worker.
        Leases last `visibility_ms`, whatever the topic's setting.
        Without `retry_delay_ms`, the topic's retry backoff decides when a record comes again, or else 1 s, doubling.
        A handler learns from `delivery.lease_lost` that the record may go to another worker.
        With `stop_lost_jobs`, a handler is cancelled about 2 s after a cancel or a purge has ended its lease.

        `topic` can be a list in strict order, or a dict of weights; `delivery.topic` tells where a record is from.
        A handler can raise `Retry`, `Postpone` or `Reject`. After `time_limit` it is cancelled, and its record retried.

        While jobs are short, up to `ahead` more records are leased: about 10 ms of work. 0 turns that off.
        """
        if stop is not None and not inspect.iscoroutinefunction(getattr(stop, "wait", None)):
            raise TypeError("stop must be an asyncio.Event; BlockingClient takes a threading.Event")
        runner = HandlerTasks(handler)
        options = Options.checked(topic, concurrency, ahead, visibility_ms, retry_delay_ms, time_limit, stop_lost_jobs)

        loop = asyncio.get_running_loop()
        stopping = asyncio.Event() if stop is None else stop
        worker: Worker = Worker(self, options, runner, lambda: worker.signalled or stopping.is_set())

        def on_signal() -> None:
            """Asks the worker to stop. It runs in a signal handler."""
            worker.signalled = True
            if not loop.is_closed():
                loop.call_soon_threadsafe(stopping.set)

        with handle_stop_signals(on_signal if stop is None else None):
            error = await worker.run(stopping, lambda: worker.signalled)
        if error is not None:
            raise error

    async def replay(
        self,
        topic: str,
        partition: int,
        start: int = 0,
        end: int = LAST_OFFSET,
        from_time_ms: int = 0,
        *,
        follow: bool = False,
    ) -> AsyncIterator[Replayed]:
        """Reads a partition without leases, from the offset `start` up to `end` (exclusive).

        It ends where the log ended when it began. With `follow`, it waits for new records instead.
        `from_time_ms` leaves out older records. A `start` of 0 means the oldest record that is kept.
        Other deleted offsets raise `GapError`, and so do damaged records.
        """
        cursor = ReplayCursor(topic, partition, start, end, from_time_ms, follow)
        while cursor.has_more():
            for replayed in cursor.accept(await self._replay_page(cursor)):
                yield replayed

    async def connected(self) -> Any:
        """pycapnp's `Node` after the login, for the schema's other calls. Nothing is retried there."""
        self._finalizer.detach()  # the node may be all that the program keeps
        node = await self._channel.raw_node()
        if isinstance(node, NaradError):
            raise copy.copy(node)
        return node
