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
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .._connection.connection import Send
from .._connection.contexts import resolve
from .._connection.line import Line
from .._connection.waiting import spawn, to_event_loop
from .._credentials import Credentials
from .._errors import ELSEWHERE, TRANSIENT, UNKNOWN, NaradError
from .._numbers import Seconds, seconds
from .._process import fork
from .._records import Delivery, Fields, Placed, lease_fields, read_settled
from .batching import CALL_MAX_BYTES, Attempt, size_bytes, split
from .floor import Floor
from .name import chosen_name, process_name
from .order import Order, unsent
from .spread import Route
from .state import State

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")
SendItems = Callable[[Any, list[Fields]], Any]
Unsettled = list[tuple[Delivery, NaradError]]

#: Between attempts: a freeze is over by the first, and a node that is back is found within the longest.
_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0
#: The result of a record that was sent to another node than its owner.
_ON_ITS_WAY = Placed()


class _Backoff:
    def __init__(self, give_up_s: float) -> None:
        self._end = time.monotonic() + give_up_s
        self._pause_s = _PAUSE_S

    async def wait(self, advice_ms: int) -> bool:
        """False when the time is over."""
        left_s = self._end - time.monotonic()
        if left_s <= 0:
            return False
        await to_event_loop()
        await asyncio.sleep(min(left_s, max(self._pause_s * random.uniform(0.5, 1), advice_ms / 1000)))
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
        self._start_with(Line(*resolve(servers, credentials, context), seconds("call_s", call_s)))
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
    ) -> list[Any]:
        # Each method is joined apart, so that a node without `produceFull` fails nobody else's plain records.
        once = partial(self._attempt, send, read) if partition >= 0 else partial(self._in_turn, topic, send, read)
        attempt = partial(self._here().joiner.send, (topic, partition, method), once)
        store = partial(self._repeat, attempt, self.repeated)
        if self._order.is_ordered(topic) is not False and (keys := {item["key"] for item in items if "key" in item}):
            return await self._store_keyed(topic, keys, items, store)
        return await _each(split(items), store)

    async def _store_keyed(self, topic: str, keys: set[bytes], items: list[Fields], store: Attempt) -> list[Any]:
        # The turn is taken before anything is awaited, so it is that of the call of `produce`.
        with self._order.turn(topic, keys) as turn:
            answer: bool | NaradError | None = self._order.is_ordered(topic)
            if answer is None:
                ask = partial(self._here().joiner.send, (topic, "locate"), partial(self._ask_if_ordered, topic))
                (answer,) = await self._repeat(ask, self.repeated, [{}])
            if isinstance(answer, NaradError):
                turn.note(items, [answer] * len(items))
                return [answer] * len(items)
            if answer:
                await turn.come_first()
                results = await _each(split(items), partial(turn.send, store))
                turn.note(items, results)  # also the parts that were left out
                return results
        return await _each(split(items), store)

    async def _ask_if_ordered(self, topic: str, callers: list[Fields]) -> list[Any]:
        answer = await self._line.attempt(lambda node: node.locate(topic), lambda got: got.topic.settings.ordered)
        if isinstance(answer, NaradError):
            answer = unsent("its topic could not be looked up", answer) if answer.code in UNKNOWN else answer
            answer.whole_call = True
        else:
            self._order.learn(topic, answer)
        return [answer] * len(callers)

    async def _call(
        self, send: Send, read: Callable[[Any], T], again: frozenset[str] = TRANSIENT, wait_s: float = 0.0
    ) -> T:
        backoff = _Backoff(self._give_up_s + wait_s)
        while True:
            result = await self._line.attempt(send, read, wait_s)
            if not isinstance(result, NaradError):
                return result
            if result.code not in again or not await backoff.wait(result.retry_after_ms):
                raise copy.copy(result)  # callers share the error of a dial
            self.repeated[result.code] += 1

    async def _settle(self, deliveries: Iterable[Delivery], send: SendItems, join: Hashable = None) -> Unsettled:
        deliveries = list(deliveries)
        leases = [lease_fields(delivery) for delivery in deliveries]
        attempt: Attempt = partial(self._attempt, send, read_settled)
        if join:
            # Only calls for the same partitions are joined: an owner that is away must not hold up other leases.
            partitions = frozenset([lease["partition"] for lease in leases])
            attempt = partial(self._here().joiner.send, (join, partitions), attempt)
        results = await _each(split(leases), partial(self._repeat, attempt, self.settled_again))
        if not any(results):
            return []
        for error in results:
            if error and error.whole_call:
                raise copy.copy(error)
        return [(delivery, error) for delivery, error in zip(deliveries, results) if error]

    async def _in_turn(
        self, topic: str, send: SendItems, read: Callable[[Any], object], items: list[Fields]
    ) -> list[Any]:
        if [item for item in items if "key" in item or "dedupId" in item]:
            return await self._by_key(topic, send, read, items)
        return await self._at_owner(await self._here().spread.owner_for(topic, items), send, read, items)

    async def _by_key(
        self, topic: str, send: SendItems, read: Callable[[Any], object], items: list[Fields]
    ) -> list[Any]:
        spread = self._here().spread
        groups = await spread.by_owner(topic, items)
        if len(groups) == 1:
            results = await self._at_owner(next(iter(groups)), send, read, items)
        else:
            if self._line.is_lent:
                await to_event_loop()
            parts = [(route, [items[at] for at in indexes]) for route, indexes in groups.items()]
            calls = [spawn(self._at_owner(route, send, read, part)) for route, part in parts]

            results = [None] * len(items)
            for indexes, answers in zip(groups.values(), await asyncio.gather(*calls)):
                for at, answer in zip(indexes, answers):
                    results[at] = answer

        if _ON_ITS_WAY in results:
            spread.note_detour(topic)
        return results

    async def _at_owner(
        self, route: Route, send: SendItems, read: Callable[[Any], object], items: list[Fields]
    ) -> list[Any]:
        owner, line = route or ("", None)
        results = await self._attempt(send, read, items, line=line)
        if line and any_failed(results) and _errors_of(results, TRANSIENT):
            self._here().spread.lines.rest(owner)
        return results

    async def _attempt(
        self, send: SendItems, read: Callable[[Any], object], items: list[Fields], line: Line | None = None
    ) -> list[Any]:
        line = line or self._line
        if len(items) == 1 and size_bytes(items) > CALL_MAX_BYTES:  # it might end the connection
            return [NaradError("tooLarge", "the record is larger than a call may be", "split it")]
        results = await line.attempt(lambda node: send(node, items), lambda answer: list(map(read, answer.results)))
        if not isinstance(results, NaradError):
            if len(results) == len(items):
                if any_failed(results) and _errors_of(results, ELSEWHERE):
                    line.drop()
                return results
            results = NaradError("internal", "the node did not answer every item", "see its log")
        results.whole_call = True
        return [results] * len(items)

    async def _repeat(self, attempt: Attempt, repeated: Counter[str], items: list[Fields]) -> list[Any]:
        """Sends `items`, and again those whose error allows it, until the time is over."""
        backoff = _Backoff(self._give_up_s)
        results = await attempt(items)
        if not any_failed(results):
            return results
        in_doubt: set[int] = set()
        while left := _errors_of(results, TRANSIENT):
            in_doubt.update(at for at, error in left.items() if error.code in UNKNOWN)
            if not await backoff.wait(max(error.retry_after_ms for error in left.values())):
                # The last attempt's "not done" says nothing about an earlier one whose answer was lost.
                for at in in_doubt.intersection(left):
                    results[at] = copy.copy(results[at])
                    results[at].code = "unknownOutcome"
                break
            repeated.update(error.code for error in left.values())
            for at, result in zip(left, await attempt([items[at] for at in left])):
                results[at] = result
        return results


_clients: weakref.WeakSet[Sender] = weakref.WeakSet()


@fork.in_child
def _start_anew() -> None:
    """An inherited client makes a connection of its own, and sends nothing that the parent had queued."""
    for client in _clients:
        fork.inherited.append(copy.copy(client))
        client._start_with(client._state.line.unconnected())


async def _each(parts: Iterable[list[Fields]], store: Attempt) -> list[Any]:
    results: list[Any] = []
    for part in parts:
        if results and isinstance(results[-1], NaradError) and results[-1].whole_call:
            results += results[-1:] * len(part)  # the rest would only fail as slowly
        else:
            results += await store(part)
    return results


def _errors_of(results: list[Any], codes: frozenset[str]) -> dict[int, NaradError]:
    """The errors with one of these codes, by their index."""
    return {at: result for at, result in enumerate(results) if type(result) is NaradError and result.code in codes}


def any_failed(results: list[Any]) -> bool:
    """Faster than a loop in Python, which would show in the time of every record."""
    return NaradError in set(map(type, results))
