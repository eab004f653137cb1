"""Sends records straight to their topic's owners, so that throughput grows with the nodes.

A record with a key or a dedup id goes to its partition's owner. Other records go to the owners in
turn. The turns begin at a random owner, so that producers which send little are spread too. The
main channel takes the share of every owner that the client cannot reach.

An owner is *avoided* if it is dead, if the main channel's node routes around it, or if it is a
*suspect*: a node that this client has found silent or unhealthy.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from dataclasses import dataclass, field

from .._connection.channel import Channel
from .._connection.waiting import switch_to_event_loop
from .._extras import random_id
from .._records import Fields
from .batching import size_bytes
from .owners import ChannelPool, TopicLayout, look_up_layout, partition_for_key
from .round_robin import RoundRobin, Turn

#: The owners are looked up again after this long, since no answer of an old owner tells of a new
#: one.
_MAX_AGE_S = 1.0
#: The same time while there is no sign of trouble, within a turn and for records with a key.
_STABLE_MAX_AGE_S = 30.0
#: Hashing a longer key here takes more time than a hop through the main channel's node.
_KEY_MAX_BYTES = 256
#: Beyond this many topics all routes are cleared, which forgets the deleted topics.
_TOPICS_MAX = 4_096
#: The most random ids that are tried for one record. With a tenth of the partitions usable, one
#: record in a thousand still finds none of them.
_ID_DRAWS_MAX = 64


@dataclass
class TopicRoutes:
    """Where the records of one topic go."""

    layout: TopicLayout = field(default_factory=TopicLayout)
    #: Counts the changes of the layout.
    version: int = 0
    owner_ids: frozenset[str] = frozenset()
    #: The id of each partition's owner, without the dead ones. It is empty if only one owner lives.
    live_owners: list[str] = field(default_factory=list)
    #: It starts by the system's generator, since processes that seed `random` alike must still
    #: begin at different owners.
    round_robin: RoundRobin = field(default_factory=lambda: RoundRobin(random.SystemRandom().getrandbits(16)))
    #: None until the first lookup has ended, even if that has failed.
    looked_up_at: float | None = None
    #: Whether the last lookup has failed, or a node has since passed on a record that was routed by
    #: its key or id.
    is_stale: bool = False
    #: Calls wait at this lock for the first lookup, so that they keep their order.
    first_lookup: asyncio.Lock | None = None

    def set_layout(self, layout: TopicLayout) -> None:
        """Takes over a new layout, and derives the owners from it."""
        self.layout = layout
        self.version += 1
        self.owner_ids = frozenset(owner.id for owner in layout.owners)

        # With one owner there is nothing to spread, and a change of route would let records
        # overtake others.
        living = [owner.id for owner in layout.owners if not owner.is_dead]
        self.live_owners = living if len(set(living)) > 1 else []

    def by_owner(self, items: list[Fields], avoided: frozenset[str]) -> dict[str, list[int]]:
        """Groups the records by owner, and returns the indexes of each group in order.

        The records under "" can go to any node.
        """
        owners = self.layout.owners
        groups = defaultdict(list)

        # Where a record may have to wait for its owner, even a long key is hashed, so that it waits
        # in that owner's queue.
        hashes_long_keys = self.layout.is_ordered or avoided

        for index, item in enumerate(items):
            key = item.get("key", item.get("dedupId"))
            if key is not None and (len(key) <= _KEY_MAX_BYTES or hashes_long_keys):
                partition = partition_for_key(key, len(owners))
                groups[owners[partition].id].append(index)
            else:
                groups[""].append(index)
        return groups

    def replace_random_id(self, item: Fields, avoided: frozenset[str]) -> None:
        """Gives the record new random ids until one leads to an owner that is not avoided.

        After `_ID_DRAWS_MAX` ids the last one stays. An id pins its record to a partition, so only
        a record that was never sent may be passed.
        """
        owners = self.layout.owners
        for _ in range(_ID_DRAWS_MAX):
            partition = partition_for_key(item["dedupId"], len(owners))
            if owners[partition].id not in avoided:
                return
            item["dedupId"] = random_id()


class ProduceRouter:
    """Keeps each topic's routes up to date, and chooses the channel for each request."""

    def __init__(self, main: Channel, pool: ChannelPool) -> None:
        self._main = main
        self._pool = pool
        self._topics: dict[str, TopicRoutes] = {}

    def routes(self, topic: str) -> TopicRoutes:
        """Returns the topic's routes, which are empty until its first lookup."""
        if len(self._topics) > _TOPICS_MAX:
            self._topics.clear()

        routes = self._topics.get(topic)
        if routes is None:
            routes = self._topics.setdefault(topic, TopicRoutes())
        return routes

    def probe_and_list_avoided(self, routes: TopicRoutes) -> frozenset[str]:
        """Starts the due probes of suspect owners, and returns the ids of all avoided owners.

        No record goes straight to a suspect, so only a probe shows that it has recovered.
        """
        if not self._main.suspects.by_address:
            return routes.layout.avoided

        suspects = self._pool.probe_and_list_suspects(routes.owner_ids)
        return routes.layout.avoided.union(suspects)

    def skips_main_node(self, topic: str) -> bool:
        """Returns whether the round robin is skipping the main channel's node."""
        routes = self.routes(topic)
        skipped = routes.round_robin.skipped(routes.live_owners, time.monotonic())
        return self._main.node_id in skipped

    async def choose_owner(self, topic: str, items: list[Fields]) -> tuple[Turn, Channel | None]:
        """Returns the turn for records without key and id, and the channel to that turn's owner.

        None stands for the main channel.
        """
        routes = self.routes(topic)

        # The layout expires even within a turn: with rare records that can last for days, and its
        # partition may move meanwhile.
        await self.refresh_layout(topic, routes, is_in_doubt=routes.round_robin.current.is_over())

        # A single owner has turns too, under the id "", since their ends cause the lookups that
        # find a second one.
        owners = routes.live_owners or [""]
        turn = routes.round_robin.take(owners, size_bytes(items), time.monotonic())
        if not turn.owner or turn.owner in routes.layout.avoided:
            return turn, None

        channel = await self._pool.channel_to(turn.owner)
        return turn, channel

    async def channel_to_owner(self, routes: TopicRoutes, owner: str) -> Channel | None:
        """Returns the channel for records with a key or id, or None for the main channel."""
        # It may be the main channel's node that is cut off, so an owner that it routes around is
        # used if it answers. Only the records of an ordered topic wait for that answer.
        is_avoided = owner in routes.layout.avoided
        waits = not is_avoided or routes.layout.is_ordered
        return await self._pool.channel_to(owner, waits=waits, verify=is_avoided)

    async def refresh_layout(self, topic: str, routes: TopicRoutes, *, is_in_doubt: bool) -> None:
        """Looks up the topic's layout if there is none yet, or if it is too old.

        A layout ages sooner if it `is_in_doubt`, or has avoided owners. All calls wait for the
        first lookup. For a later one, only the call that makes it waits.
        """
        max_age_s = _MAX_AGE_S if is_in_doubt or routes.layout.avoided else _STABLE_MAX_AGE_S

        if routes.looked_up_at is None:
            if self._main.is_detached:  # a blocking caller's thread cannot use the lock below
                await switch_to_event_loop()
            if routes.first_lookup is None:
                routes.first_lookup = asyncio.Lock()

            async with routes.first_lookup:
                if routes.looked_up_at is None:
                    await self._update_layout(topic, routes)
        elif time.monotonic() - routes.looked_up_at >= max_age_s:
            routes.looked_up_at = time.monotonic()  # so that no other call begins a lookup too
            await self._update_layout(topic, routes)

    async def _update_layout(self, topic: str, routes: TopicRoutes) -> None:
        """Looks up the topic's layout, and takes it over if it has changed.

        If the lookup fails, the former layout stays and is marked as stale.
        """
        layout = await look_up_layout(self._main, topic)
        routes.looked_up_at = time.monotonic()
        routes.is_stale = layout is None
        if layout is not None and layout != routes.layout:
            routes.set_layout(layout)
