"""What a client keeps between its calls, and when those are sent again."""

from __future__ import annotations

import asyncio
import copy
import math
import os
import random
import time
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._connection.connection import ABANDONED, Send
from .._connection.contexts import resolve
from .._connection.line import Line, sends_elsewhere
from .._connection.waiting import to_event_loop
from .._credentials import Credentials
from .._errors import TRANSIENT, UNKNOWN, LocalCause, NaradError, any_failed, errors_of
from .._numbers import UINT32_MAX, Seconds, seconds
from .._process import fork
from .._records import Delivery, Fields, lease_fields, read_settled
from .batching import CALL_MAX_BYTES, Attempt, size_bytes, split
from .floor import Floor
from .name import chosen_name, process_name
from .order import Order, unsent
from .producing import Producing
from .state import State

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")
SendItems = Callable[[Any, list[Fields]], Any]
#: Sends items that have failed so many times before.
Retriable = Callable[[list[Fields], int], Awaitable[list[Any]]]
Unsettled = list[tuple[Delivery, NaradError]]

#: Between attempts: a freeze is over by the first, and a node that is back is found within the longest.
_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0


class _Backoff:
    def __init__(self, end: float) -> None:
        self._end = end
        self._pause_s = _PAUSE_S

    async def wait(self, advice_ms: int) -> bool:
        """False when the time is over."""
        left_s = self._end - time.monotonic()
        if left_s <= 0:
            return False

        # Both vary, so that clients which were refused together do not return together.
        pause_s = max(self._pause_s * random.uniform(0.5, 1), advice_ms / 1000 * random.uniform(1, 1.5))
        await to_event_loop()
        await asyncio.sleep(min(left_s, pause_s))
        self._pause_s = min(self._pause_s * 2, _PAUSE_MAX_S)
        return True


class Sender:
    def __init__(
        self,
        servers: Sequence[str] | None = None,
        call_s: Seconds = 10.0,
        give_up_s: Seconds = 60.0,
        *,
        credentials: Credentials | None = None,
        dedup_ids: bool = False,
        name: str | None = None,
        context: str | None = None,
    ) -> None:
        self._chosen_name = chosen_name(name)
        line = Line(*resolve(servers, credentials, context), seconds("call_s", call_s))
        self._start_with(line)
        self._roster = line.roster
        #: A produce tells the node, which refuses in time what its disk cannot take.
        self._call_ms = max(1, int(min(line.call_s * 1000, UINT32_MAX)))
        self._give_up_s = seconds("give_up_s", give_up_s)
        self._dedup_ids = dedup_ids
        #: Calls and records that were sent again, by error code.
        self.repeated: Counter[str] = Counter()
        #: The same for leases.
        self.settled_again: Counter[str] = Counter()
        fork.notice()
        _clients.add(self)

    @property
    def name(self) -> str:
        """Its name among a topic's consumers."""
        return self._chosen_name or process_name(os.getpid())

    def close(self) -> None:
        """Ends the connections. Calls that still run fail."""
        self._state.close()

    def _patient(self) -> Self:
        """This client, on the same connection, for a caller that bounds the time of its calls by itself."""
        patient = copy.copy(self)
        patient._give_up_s = math.inf
        return patient

    def _start_with(self, line: Line) -> None:
        self._state = State(line)

    def _here(self) -> State:
        """The state that the running call has to use."""
        return self._state

    @property
    def _line(self) -> Line:
        return self._here().line

    @property
    def _order(self) -> Order:
        return self._here().order

    @property
    def _floor(self) -> Floor:
        return self._here().floor

    def _renewed(self) -> Self:
        """A client with the same settings, which makes connections of its own."""
        renewed = copy.copy(self)
        renewed._state = State(self._line.again(), self._floor)
        _clients.add(renewed)
        return renewed

    async def _store(
        self,
        topic: str,
        partition: int,
        method: str,
        send: SendItems,
        read: Callable[[Any], object],
        items: list[Fields],
        drawn: list[Fields],
    ) -> list[Any]:
        state = self._here()
        producing = Producing(state, topic, partition, method, partial(self._attempt, send, read), drawn)
        producing.start_clock(self._give_up_s)

        store = partial(self._store_part, producing)
        if state.order.is_ordered(topic) is not False and (keys := {item["key"] for item in items if "key" in item}):
            return await self._store_keyed(topic, keys, items, store, producing.expires_s)
        return await _in_parts(items, store)

    async def _store_part(self, producing: Producing, items: list[Fields]) -> list[Any]:
        results = await self._repeat(producing.attempt, self.repeated, items, producing.give_up_at_s, stores=True)

        # Each part gets the whole time, so that a call can store any number of records.
        producing.start_clock(self._give_up_s)
        return results

    async def _store_keyed(
        self, topic: str, keys: set[bytes], items: list[Fields], store: Attempt, expires_s: float
    ) -> list[Any]:
        # The turn is taken before anything is awaited, so it is that of the call of `produce`.
        with self._order.turn(topic, keys) as turn:
            answer: bool | NaradError | None = self._order.is_ordered(topic)
            if answer is None:
                ask = partial(self._here().joiner.send, (topic, "locate"), partial(self._ask_if_ordered, topic))
                (answer,) = await self._repeat(lambda callers, _: ask(callers), self.repeated, [{}])
            if isinstance(answer, NaradError):
                turn.note(items, [answer] * len(items))
                return [answer] * len(items)
            if answer:
                await turn.come_first(expires_s)
                results = await _in_parts(items, partial(turn.send, store))
                turn.note(items, results)  # also the parts that were left out
                return results
        return await _in_parts(items, store)

    async def _ask_if_ordered(self, topic: str, callers: list[Fields]) -> list[Any]:
        answer = await self._line.attempt(lambda node: node.locate(topic), lambda got: got.topic.settings.ordered)
        if isinstance(answer, NaradError):
            answer = unsent("its topic could not be looked up", answer) if answer.code in UNKNOWN else answer
            answer.whole_call = True
        else:
            self._order.learn(topic, answer)
        return [answer] * len(callers)

    def _call(
        self, send: Send, read: Callable[[Any], T], again: frozenset[str] = TRANSIENT, wait_s: float = 0.0
    ) -> Awaitable[T]:
        return self._retry(partial(self._here().line.attempt, send, read, wait_s), again, wait_s)

    async def _retry(self, attempt: Callable[[], Awaitable[T | NaradError]], again: frozenset[str], wait_s: float) -> T:
        backoff = _Backoff(time.monotonic() + self._give_up_s + wait_s)
        while True:
            result = await attempt()
            if not isinstance(result, NaradError):
                return result
            if result.code not in again or not await backoff.wait(result.retry_after_ms):
                raise copy.copy(result)  # callers share the error of a dial
            self.repeated[result.code] += 1

    async def _settle(
        self, deliveries: Iterable[Delivery], send: SendItems, topic: str = "", join: Hashable = None
    ) -> Unsettled:
        deliveries = list(deliveries)
        leases = [lease_fields(delivery) for delivery in deliveries]
        attempt = partial(self._settle_once, send, topic, join)
        results = await _in_parts(leases, partial(self._repeat, attempt, self.settled_again))
        if not any(results):
            return []
        for error in results:
            if error and error.whole_call:
                raise copy.copy(error)
        return [(delivery, error) for delivery, error in zip(deliveries, results) if error]

    async def _settle_once(
        self, send: SendItems, topic: str, join: Hashable, leases: list[Fields], failures: int
    ) -> list[Any]:
        """Retries try other nodes, which may reach an owner that the client's own cannot."""
        state = self._here()
        line = None
        if failures:
            line = await state.owner_lines.detour(failures)
        elif state.follower.is_cut(topic):
            line = await state.follower.line_across_cut(topic, leases[0]["partition"])

        attempt = partial(self._attempt, send, read_settled, line or state.line, False)
        if not join:
            return await attempt(leases)

        # Only calls for the same partitions are joined: an owner that is away must not hold up
        # other leases.
        partitions = frozenset([lease["partition"] for lease in leases])
        return await state.joiner.send((topic, join, partitions, line), attempt, leases)

    async def _attempt(
        self, send: SendItems, read: Callable[[Any], object], line: Line | None, may_repeat: bool, items: list[Fields]
    ) -> list[Any]:
        line = line or self._here().line
        if len(items) == 1 and size_bytes(items) > CALL_MAX_BYTES:  # it might end the connection
            return [NaradError("tooLarge", "the record is larger than a call may be", "split it")]

        results = await line.attempt(
            lambda node: send(node, items), lambda answer: list(map(read, answer.results)), 0.0, may_repeat
        )
        if not isinstance(results, NaradError):
            if len(results) == len(items):
                # The error of a lease is its owner's, and says nothing about this node.
                if read is not read_settled and any_failed(results):
                    if refusal := next(filter(sends_elsewhere, errors_of(results, TRANSIENT).values()), None):
                        line.note_failure(refusal)
                return results
            results = NaradError("internal", "the node did not answer every item", "see its log")
        elif may_repeat and results.detail == ABANDONED:
            return await self._repeat_early(send, read, items)

        results.whole_call = True
        return [results] * len(items)

    async def _repeat_early(self, send: SendItems, read: Callable[[Any], object], items: list[Fields]) -> list[Any]:
        """Also after `give_up_s`, since the abandoned attempt might still have succeeded."""
        self.repeated["unknownOutcome"] += len(items)
        results = await self._attempt(send, read, None, False, items)
        return [_in_doubt(result) if type(result) is NaradError else result for result in results]

    async def _repeat(
        self,
        attempt: Retriable,
        repeated: Counter[str],
        items: list[Fields],
        give_up_at_s: float | None = None,
        *,
        stores: bool = False,
    ) -> list[Any]:
        """Sends `items`, and again those whose error allows it, until the time is over."""
        give_up_at_s = give_up_at_s or time.monotonic() + self._give_up_s
        results = await attempt(items, 0)
        if not any_failed(results):
            return results

        backoff = _Backoff(give_up_at_s)
        failures = 0
        in_doubt: set[int] = set()
        while left := errors_of(results, TRANSIENT):
            in_doubt.update(at for at, error in left.items() if error.code in UNKNOWN)
            if not await backoff.wait(max(error.retry_after_ms for error in left.values())):
                break

            failures += 1
            repeated.update(error.code for error in left.values())
            for at, result in zip(left, await attempt([items[at] for at in left], failures)):
                # If a retry was never sent, the node's last error says more.
                if type(result) is not NaradError or result._local_cause is not LocalCause.EXPIRED:
                    results[at] = result

        # A record's refusal would promise that it is not stored. That of a lease promises nothing.
        for at in in_doubt:
            if type(results[at]) is NaradError and (stores or at in left):
                results[at] = _in_doubt(results[at])
        return results


_clients: weakref.WeakSet[Sender] = weakref.WeakSet()


@fork.in_child
def _start_anew() -> None:
    """An inherited client makes a connection of its own, and sends nothing that the parent had queued."""
    for client in _clients:
        fork.inherited.append(copy.copy(client))
        client._start_with(client._state.line.again())


def _in_parts(items: list[Fields], store: Attempt) -> Awaitable[list[Any]]:
    """A single item skips the loop, which would show in the time of a lone call."""
    return store(items) if len(items) == 1 else _each(split(items), store)


async def _each(parts: Iterable[list[Fields]], store: Attempt) -> list[Any]:
    results: list[Any] = []
    for part in parts:
        if results and isinstance(results[-1], NaradError) and results[-1].whole_call:
            results += results[-1:] * len(part)  # the rest would only fail as slowly
        else:
            results += await store(part)
    return results


def _in_doubt(error: NaradError) -> NaradError:
    """The last attempt's "not done" says nothing about an earlier one whose answer was lost."""
    error = copy.copy(error)
    error.code = "unknownOutcome"
    if error.detail == "disk_overloaded":  # which promises that nothing is stored
        error.detail = ""
    return error
