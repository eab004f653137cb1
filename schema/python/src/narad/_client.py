"""The client for asyncio: the calls, and when they are sent again."""

from __future__ import annotations

import asyncio
import copy
import inspect
import math
import os
import random
import time
import weakref
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Literal, TypeVar, cast, get_args

from . import _fork
from ._batching import CALL_MAX_BYTES, Attempt, Joiner, size_bytes, split
from ._connection import TOO_OLD, Line, Send
from ._contexts import resolve
from ._credentials import Credentials
from ._errors import ELSEWHERE, TRANSIENT, TRY_AGAIN, UNKNOWN, NaradError, ProduceError, Reason, counted, read_reason
from ._extras import Text, give_id, give_random_ids, id_bytes
from ._floor import Floor
from ._name import chosen_name, process_name
from ._numbers import UINT32_MAX, UINT64_MAX, Millis, Seconds, count, duration, millis, remaining_ms, seconds
from ._order import Order, unsent
from ._records import (
    Delivery,
    Fields,
    Placed,
    Record,
    Replayed,
    as_bytes,
    lease_fields,
    read_deliveries,
    read_placed,
    read_placed_full,
    read_record,
    read_settled,
    record_fields,
)
from ._settings import Setting, adopted, setting_fields
from ._signals import working
from ._spread import Spread
from ._time_limit import TimeLimit
from ._topics import Rules, Topics
from ._views import Consumers, Jobs, Member, Moves, NodeInfo, Topic, Unreached, view
from ._worker import Worker

T = TypeVar("T")
SendItems = Callable[[Any, list[Fields]], Awaitable[Any]]
Unsettled = list[tuple[Delivery, NaradError]]
JobState = Literal["waiting", "inFlight", "delayed"]
JobAction = Literal["giveBack", "deadLetter", "discard"]
Cancelled = Literal["waiting", "running"]

LAST_OFFSET = UINT64_MAX
#: Between attempts: a freeze is over by the first, and a node that is back is found within the longest.
_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0
#: Turns of the event loop until a dropped answer's receipt is released on the wire: one frees it, and one writes.
_RELEASE_TURNS = 2
#: How long a node may wait for the others during a purge.
_PURGE_S = 15.0


class _Backoff:
    def __init__(self, give_up_s: float) -> None:
        self._end = time.monotonic() + give_up_s
        self._pause_s = _PAUSE_S

    async def wait(self, advice_ms: int) -> bool:
        """False when the time is over."""
        left_s = self._end - time.monotonic()
        if left_s <= 0:
            return False
        await asyncio.sleep(min(left_s, max(self._pause_s * random.uniform(0.5, 1), advice_ms / 1000)))
        self._pause_s = min(self._pause_s * 2, _PAUSE_MAX_S)
        return True


class Client:
    """Talks to one of `servers` ("host:port"), and to the next or another member when that fails.

    Tasks of one event loop can share it. Every time in ms or seconds can be a timedelta.

    `servers` and `credentials` default to the NARAD_* variables. An attempt may take `call_s` on top of what a
    long poll waits; none is begun after `give_up_s`. The first call connects.
    `context` names a saved context of the command line, in place of the variables; NARAD_CONTEXT yields to them.
    `dedup_ids` gives a random id to each record that has none, so that this client's retries store nothing twice.
    `name` is its name among a topic's consumers; by default NARAD_CONSUMER, or else as in `mailer.py@host:4711`.
    """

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
        self._line = Line(*resolve(servers, credentials, context), seconds("call_s", call_s))
        self._spread = Spread(self._line)
        self._give_up_s = seconds("give_up_s", give_up_s)
        self._dedup_ids = dedup_ids
        self._joiner = Joiner()
        self._order = Order()
        self._floor = Floor()
        #: Calls and records that were sent again, by error code.
        self.repeated: Counter[str] = Counter()
        #: The same for leases.
        self.settled_again: Counter[str] = Counter()
        _fork.notice()
        _clients.add(self)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
        await asyncio.sleep(0)  # pycapnp lets go of the connection, in case this is the event loop's last turn

    @property
    def name(self) -> str:
        """Its name among a topic's consumers."""
        return self._chosen_name or process_name(os.getpid())

    def close(self) -> None:
        """Ends the connections. Calls that still run fail."""
        self._line.close()
        self._spread.close()

    async def produce(
        self, topic: str, records: Iterable[Record], partition: int = -1, *, dedup_id: Text | None = None
    ) -> list[Placed]:
        """Stores any number of records; each is on a disk when this returns. Raises `ProduceError` if any is not.

        Without a partition the key decides, or else the id, or else the owners take turns. What is in doubt is sent
        again, so a record without an id can be stored twice. `dedup_id` is the id of a single record.
        Small batches of concurrent callers share a call. In an ordered topic, calls with a key in common take turns.
        """
        if not isinstance(topic, str):
            raise TypeError(f"topic must be a str, not {type(topic).__name__}")
        partition = count("partition", partition, -1, UINT32_MAX >> 1)
        items = list(map(record_fields, records))
        if dedup_id is not None:
            give_id(items, dedup_id)
        if self._dedup_ids:
            give_random_ids(items)
        # An older node's `produce` would drop headers, due times and ids without a word.
        method = "produceFull" if [item for item in items if "headers" in item] else "produce"
        read = read_placed if method == "produce" else read_placed_full

        def send(node: Any, part: list[Fields]) -> Any:
            # The frequent calls name their arguments: for positional ones pycapnp reads the schema each time.
            return getattr(node, method)(topic=topic, records=part, partition=partition)

        # Each method is joined apart, so that a node without `produceFull` fails nobody else's plain records.
        once = partial(self._attempt, send, read) if partition >= 0 else partial(self._in_turn, topic, send, read)
        attempt = partial(self._joiner.send, (topic, partition, method), once)
        store = partial(self._repeat, attempt, self.repeated)
        if self._order.is_ordered(topic) is not False and (keys := {item["key"] for item in items if "key" in item}):
            results = await self._store_keyed(topic, keys, items, store)
        else:
            results = await _each(split(items), store)
        if _any_failed(results):
            raise ProduceError(list(map(_explained, results, items)) if method == "produceFull" else results)
        return results

    async def consume(
        self,
        topic: str,
        max_records: int = 100,
        max_bytes: int = 1 << 20,
        wait_ms: Millis = 0,
        visibility_ms: Millis = 0,
    ) -> list[Delivery]:
        """Leases records for `visibility_ms` (0: the topic's setting). Waits up to `wait_ms` for the first."""
        max_records, max_bytes = count("max_records", max_records), count("max_bytes", max_bytes)
        wait_ms = millis("wait_ms", wait_ms, most=UINT32_MAX)
        visibility_ms = millis("visibility_ms", visibility_ms, most=UINT32_MAX)
        return await self._lease(topic, max_records, wait_ms, visibility_ms, TRANSIENT, max_bytes)

    async def _lease(
        self,
        topic: str,
        max_records: int,
        wait_ms: int,
        visibility_ms: int,
        again: frozenset[str],
        max_bytes: int = 1 << 20,
    ) -> list[Delivery]:
        deliveries = await self._call(
            lambda node: node.consume(
                topic=topic,
                maxRecords=max_records,
                maxBytes=max_bytes,
                waitMs=wait_ms,
                visibilityMs=visibility_ms,
                consumer=self.name,
            ),
            read_deliveries,
            again,
            wait_s=wait_ms / 1000,
        )
        return await _released(deliveries)

    async def ack(self, topic: str, deliveries: Iterable[Delivery]) -> Unsettled:
        """Done with these. Asks again for `give_up_s` while an owner is away. Returns those that were not settled.

        After `staleLease` the record is settled already, or has gone to another consumer.
        """
        return await self._settle(deliveries, lambda node, leases: node.ack(topic=topic, leases=leases), (topic, "ack"))

    async def nack(
        self,
        topic: str,
        deliveries: Iterable[Delivery],
        delay_ms: Millis = 0,
        *,
        unread: bool = False,
        reason: Reason | None = "",
    ) -> Unsettled:
        """Gives these back, for delivery after `delay_ms`; 0: the topic's retry backoff, if any. Returns as `ack`.

        `unread`: nobody has looked at them, so they come again at once, and this delivery does not count.
        `reason`: text or an exception, cut to 512 bytes. A last delivery's dead letter has it as `narad.reason`.
        """
        delay_ms, reason = millis("delay_ms", delay_ms, most=UINT32_MAX), read_reason(reason)
        return await self._settle(
            deliveries,
            lambda node, leases: node.nack(topic=topic, leases=leases, delayMs=delay_ms, unread=unread, reason=reason),
            (topic, "nack", delay_ms, unread, reason),
        )

    async def postpone(self, topic: str, deliveries: Iterable[Delivery], delay: timedelta) -> Unsettled:
        """Gives these back, for delivery after `delay`. This delivery does not count. Returns as `ack`."""
        delay_ms = millis("delay", remaining_ms("delay", duration("delay", delay)))
        return await self._settle(
            deliveries,
            lambda node, leases: node.postpone(topic=topic, leases=leases, delayMs=delay_ms),
            (topic, "postpone", delay_ms),
        )

    async def reject(self, topic: str, deliveries: Iterable[Delivery], reason: Reason | None = "") -> Unsettled:
        """Makes dead letters of these at once, with `reason` as `narad.reason`. Returns as `ack`.

        Raises `refused` if the topic has no dead-letter topic. The leases then go on.
        """
        text = read_reason(reason)
        unsettled = await self._settle(deliveries, lambda node, leases: node.reject(topic, leases, text))
        for _, error in unsettled:
            if error.code == "refused":
                raise error
        return unsettled

    async def cancel(
        self, topic: str, dedup_id: Text, key: bytes | None = None, *, partition: int = -1
    ) -> Cancelled | None:
        """Ends the unfinished record with this id, and frees the id. The topic needs `dedup_until_done`.

        `key` and `partition` are those of its produce. Returns "waiting", "running" (its lease is lost, but its handler
        is not stopped), or None if there is no such record.
        """
        fields = {"dedupId": id_bytes(dedup_id) or b"", "partition": count("partition", partition, -1, UINT32_MAX >> 1)}
        if key is not None:
            fields["key"] = as_bytes("key", key)
        outcome = await self._call(
            lambda node: node.cancel(topic=topic, **fields), lambda answer: str(answer.outcome), TRY_AGAIN
        )
        return None if outcome == "notFound" else cast(Cancelled, outcome)

    async def extend(self, topic: str, deliveries: Iterable[Delivery], visibility_ms: Millis) -> Unsettled:
        """Keeps these for `visibility_ms` from now. Returns as `ack`."""
        visibility_ms = millis("visibility_ms", visibility_ms, most=UINT32_MAX)
        return await self._settle(
            deliveries, lambda node, leases: node.extend(topic, leases, visibility_ms, consumer=self.name)
        )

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
    ) -> None:
        """Calls `handler` for each record and extends the lease meanwhile. Acks when it returns, retries if it raises.

        Runs until `stop` is set or, without one, until SIGINT, SIGTERM or SIGHUP. Running handlers finish first; the
        record of one that fails meanwhile goes back uncounted.
        Without `retry_delay_ms`, the topic's retry backoff decides when a record comes again, or else 1 s, doubling.
        A handler learns from `delivery.lease_lost` that the record may go to another worker.

        `topic` can be a list in strict order, or a dict of weights; `delivery.topic` tells where a record is from.
        A handler can raise `Retry`, `Postpone` or `Reject`. After `time_limit` it is cancelled, and its record retried.
        """
        if stop is not None and not inspect.iscoroutinefunction(getattr(stop, "wait", None)):
            raise TypeError("stop must be an asyncio.Event; BlockingClient takes a threading.Event")
        limit = None if time_limit is None else TimeLimit(time_limit, can_cancel=True)
        worker = Worker.checked(self, topic, handler, concurrency, visibility_ms, retry_delay_ms, limit)
        loop, stopping = asyncio.get_running_loop(), asyncio.Event() if stop is None else stop

        def on_signal() -> None:
            worker.signalled = True
            if not loop.is_closed():
                loop.call_soon_threadsafe(stopping.set)

        with working(on_signal if stop is None else None):
            ending = await worker.run(stopping)
        if ending is not None:
            raise ending

    async def replay(
        self, topic: str, partition: int, start: int = 0, end: int = LAST_OFFSET, from_time_ms: int = 0
    ) -> AsyncIterator[Replayed]:
        """Reads a partition without leases, from the offset `start` up to `end` (exclusive) or to its last record.

        With `from_time_ms` it begins at the first record from `start` on whose time is that or later.
        """
        start, end = count("start", start, most=LAST_OFFSET), count("end", end, most=LAST_OFFSET)
        while start < end:
            page, start = await self._page(topic, partition, start, end, from_time_ms)
            from_time_ms = 0
            for one in page:
                yield one

    async def create_topic(
        self, /, topic: str, partitions: int = 3, parent: str = "", *, exist_ok: bool = False, **settings: Setting
    ) -> Topic:
        """`settings` are fields of `TopicSettings`, as in `retention_ms=86_400_000` or the schema's `retentionMs`.

        `ordered=True` delivers each key's records in order, one at a time. `dedup_window` takes a timedelta.
        With `exist_ok`, a topic that exists is returned as it is, whatever its partitions and settings.
        """
        fields = setting_fields(settings, ("partitions", "parent", "exist_ok"))
        partitions = count("partitions", partitions)
        again = TRANSIENT if exist_ok else TRY_AGAIN
        try:
            created = await self._call(
                lambda node: node.createTopic(topic, partitions, parent, fields), _read_topic, again
            )
        except NaradError as error:
            if exist_ok and error.code == "topicExists":
                return await self.describe_topic(topic)
            if exist_ok and error.detail == "missing_grant":  # a node checks the grant before it looks for the topic
                try:
                    return await self.describe_topic(topic)
                except NaradError as lookup:
                    if lookup.code in TRANSIENT:
                        raise
            raise
        self._order.learn(topic, created.settings.ordered)
        return adopted(created, fields, "created")

    async def alter_topic(self, /, topic: str, **settings: Setting) -> Topic:
        """Changes these settings and leaves the others."""
        fields = setting_fields(settings)
        altered = await self._call(lambda node: node.alterTopic(topic, fields, list(fields)), _read_topic)
        return adopted(altered, fields, "altered")

    async def describe_topic(self, topic: str, *, retention_ms: Millis = 0, retention_bytes: int = 0) -> Topic:
        """Its settings, and its partitions with owners and offsets.

        With a retention, each partition's `expiring` says what that would delete. Nothing is changed.
        """
        retention_ms = millis("retention_ms", retention_ms, most=UINT64_MAX)
        retention_bytes = count("retention_bytes", retention_bytes, most=UINT64_MAX)
        return await self._call(lambda node: node.describeTopic(topic, retention_ms, retention_bytes), _read_topic)

    async def delete_topic(self, topic: str) -> None:
        """Deletes it with all its records."""
        await self._call(lambda node: node.deleteTopic(topic), lambda _: None, TRY_AGAIN)

    async def purge_topic(self, topic: str, *, dry_run: bool = False, forget_ids: bool = False) -> int:
        """Acks every record that waits, is delayed or is leased, and returns how many. `dry_run` only counts them.

        Dedup ids go on counting for their window, unless `forget_ids` frees them.
        Raises `unavailable` if a node has not done its part; the others have done theirs.
        """
        records, unreached = await self._call(
            lambda node: (node.purgeTopicAndIds if forget_ids else node.purgeTopic)(topic, dry_run),
            lambda answer: (int(answer.records), _read_unreached(answer)),
            TRANSIENT if dry_run else TRY_AGAIN,
            _PURGE_S,
        )
        if unreached:
            done = "counted" if dry_run else "purged"
            missing = "; ".join(f"{one.node} is left out: {one.reason}" for one in unreached)
            message = f"{counted(records, 'record is', 'records are')} {done}, but {missing}"
            raise NaradError("unavailable", message, "repeat it later")
        return records

    async def pause_topic(self, topic: str) -> list[Unreached]:
        """Stops deliveries; produce and acks go on. Returns the nodes that follow only once they hear of it."""
        return await self._call(lambda node: node.pauseTopic(topic, True), _read_unreached)

    async def resume_topic(self, topic: str) -> list[Unreached]:
        """Ends a pause. Returns as `pause_topic`."""
        return await self._call(lambda node: node.pauseTopic(topic, False), _read_unreached)

    async def consumers(self, topic: str) -> Consumers:
        """Those that hold records or have called lately, the oldest lease first."""
        return await self._call(lambda node: node.listConsumers(topic), partial(view, Consumers))

    async def jobs(
        self, topic: str, state: JobState = "waiting", partition: int = 0, offset: int = 0, max_records: int = 100
    ) -> Jobs:
        """A page of the unfinished records in a state, from this partition and offset on. Nothing is leased.

        With `more`, the next page begins at `nextPartition` and `nextOffset`.
        """
        _check_choice("state", state, JobState)
        partition, offset = count("partition", partition), count("offset", offset, most=LAST_OFFSET)
        max_records = count("max_records", max_records)
        return await self._call(
            lambda node: node.listJobs(topic, state, partition, offset, maxRecords=max_records), partial(view, Jobs)
        )

    async def settle_job(self, topic: str, partition: int, offset: int, action: JobAction) -> None:
        """Gives back, dead-letters or discards one record, even if a consumer holds it."""
        _check_choice("action", action, JobAction)
        partition, offset = count("partition", partition), count("offset", offset, most=LAST_OFFSET)
        await self._call(lambda node: node.settleJob(topic, partition, offset, action), lambda _: None, TRY_AGAIN)

    async def members(self) -> list[Member]:
        """The nodes of the cluster."""
        return await self._call(
            lambda node: node.members(), lambda answer: [view(Member, one) for one in answer.members]
        )

    async def move_to(self, topic: str, partition: int, node_id: str) -> int:
        """Starts to move a partition, and returns the move's id."""
        partition = count("partition", partition)
        return await self._call(
            lambda node: node.moveTo(topic, partition, node_id), lambda answer: int(answer.moveId), TRY_AGAIN
        )

    async def moves(self) -> Moves:
        """The running moves, and the latest that have finished."""
        return await self._call(lambda node: node.moves(), lambda answer: view(Moves, answer))

    async def info(self) -> NodeInfo:
        """The connected node's id, version and limits."""
        return await self._call(lambda node: node.info(), lambda answer: view(NodeInfo, answer.info))

    async def connected(self) -> Any:
        """pycapnp's `Node` after the login, for the schema's other calls. Nothing is retried there."""
        connection = await self._line.connected()
        if isinstance(connection, NaradError):
            raise copy.copy(connection)
        return connection.node

    def _patient(self) -> Client:
        """This client, on the same connection, for a caller that bounds the time of its calls by itself."""
        patient = copy.copy(self)
        patient._give_up_s = math.inf
        return patient

    async def _ack_and_consume(
        self, topic: str, done: list[Delivery], max_records: int, visibility_ms: int
    ) -> tuple[list[NaradError | None], list[Delivery]]:
        """One attempt that does not park. The acks have no results if it fails, or at a node before 0.9.0."""
        answer = await self._line.attempt(
            lambda node: node.consume(
                topic=topic,
                maxRecords=max_records,
                waitMs=1,  # with no wait at all, a hanging owner would hold the answer up
                visibilityMs=visibility_ms,
                consumer=self.name,
                acks=list(map(lease_fields, done)),
            ),
            lambda answer: (list(map(read_settled, answer.acked)), read_deliveries(answer)),
        )
        return ([], []) if isinstance(answer, NaradError) else (answer[0], await _released(answer[1]))

    async def _rules(self, topic: str) -> Rules:
        return await self._call(lambda node: node.locate(topic), lambda answer: Rules.read(answer.topic.settings))

    async def _store_keyed(self, topic: str, keys: set[bytes], items: list[Fields], store: Attempt) -> list[Any]:
        # The turn is taken before anything is awaited, so it is that of the call of `produce`.
        with self._order.turn(topic, keys) as turn:
            answer: bool | NaradError | None = self._order.is_ordered(topic)
            if answer is None:
                ask = partial(self._joiner.send, (topic, "locate"), partial(self._ask_if_ordered, topic))
                (answer,) = await self._repeat(ask, self.repeated, [{}])
            if isinstance(answer, NaradError):
                turn.note(items, [answer] * len(items))
                return [answer] * len(items)
            if answer:
                await turn.first.wait()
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

    async def _page(
        self, topic: str, partition: int, start: int, end: int, from_time_ms: int
    ) -> tuple[list[Replayed], int]:
        """Records, and where to go on: `end` after the last."""
        partition = count("partition", partition)
        whole_ms = from_time_ms // 1 if isinstance(from_time_ms, float) else from_time_ms
        from_time_ms = count("from_time_ms", whole_ms, most=UINT64_MAX)

        def read(answer: Any) -> tuple[list[Replayed], int]:
            page = [Replayed(one.offset, read_record(one.record)) for one in answer.records]
            return page, answer.next if start < answer.next < answer.hwm else end

        return await self._call(lambda node: node.replay(topic, partition, start, end, fromTimeMs=from_time_ms), read)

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
        leases = [lease_fields(one) for one in deliveries]
        attempt: Attempt = partial(self._attempt, send, read_settled)
        if join:
            # Only calls for the same partitions are joined: an owner that is away must not hold up other leases.
            partitions = frozenset([lease["partition"] for lease in leases])
            attempt = partial(self._joiner.send, (join, partitions), attempt)
        results = await _each(split(leases), partial(self._repeat, attempt, self.settled_again))
        if not any(results):
            return []
        for error in results:
            if error and error.whole_call:
                raise copy.copy(error)
        return [(one, error) for one, error in zip(deliveries, results) if error]

    async def _in_turn(
        self, topic: str, send: SendItems, read: Callable[[Any], object], items: list[Fields]
    ) -> list[Any]:
        owner, line = await self._spread.owner_for(topic, items) or ("", None)
        results = await self._attempt(send, read, items, line=line)
        if line and _any_failed(results) and any(type(one) is NaradError and one.code in TRANSIENT for one in results):
            self._spread.rest(owner)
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
                if _any_failed(results) and any(type(one) is NaradError and one.code in ELSEWHERE for one in results):
                    line.drop()
                return results
            results = NaradError("internal", "the node did not answer every item", "see its log")
        results.whole_call = True
        return [results] * len(items)

    async def _repeat(self, attempt: Attempt, repeated: Counter[str], items: list[Fields]) -> list[Any]:
        """Sends `items`, and again those whose error allows it, until the time is over."""
        backoff = _Backoff(self._give_up_s)
        results = await attempt(items)
        if not _any_failed(results):
            return results
        in_doubt: set[int] = set()
        while left := {at: one for at, one in enumerate(results) if type(one) is NaradError and one.code in TRANSIENT}:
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


_clients: weakref.WeakSet[Client] = weakref.WeakSet()


@_fork.in_child
def _start_anew() -> None:
    """An inherited client makes a connection of its own, and sends nothing that the parent had queued."""
    for client in _clients:
        _fork.inherited.append((client._line, client._joiner, client._floor, client._order, client._spread))
        client._line, client._joiner, client._floor = client._line.unconnected(), Joiner(), Floor()
        client._order, client._spread = Order(), Spread(client._line)


async def _released(deliveries: list[Delivery]) -> list[Delivery]:
    """Without the release, a caller that dies of a record at once would look like one that never got it."""
    for _ in range(_RELEASE_TURNS if deliveries else 0):
        await asyncio.sleep(0)
    return deliveries


async def _each(parts: Iterable[list[Fields]], store: Attempt) -> list[Any]:
    results: list[Any] = []
    for part in parts:
        if results and isinstance(results[-1], NaradError) and results[-1].whole_call:
            results += results[-1:] * len(part)  # the rest would only fail as slowly
        else:
            results += await store(part)
    return results


def _check_choice(name: str, value: str, choices: object) -> None:
    if value not in get_args(choices):
        raise ValueError(f"{name} must be one of {get_args(choices)}, not {value!r}")


def _any_failed(results: list[Any]) -> bool:
    """Faster than a loop in Python, which would show in the time of every record."""
    return NaradError in set(map(type, results))


def _explained(result: Placed | NaradError, item: Fields) -> Placed | NaradError:
    """Says what a node without `produceFull` is too old for."""
    if isinstance(result, NaradError) and result.message == TOO_OLD:
        what = "dedup ids" if "dedupId" in item else "headers or delays"
        result = NaradError("unsupported", f"the node's release knows no {what}", "upgrade all nodes")
        result.whole_call = True
    return result


def _read_unreached(answer: Any) -> list[Unreached]:
    return [view(Unreached, one) for one in answer.unreached]


def _read_topic(answer: Any) -> Topic:
    return view(Topic, answer.topic)
