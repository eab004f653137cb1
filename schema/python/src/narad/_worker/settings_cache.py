"""What a worker knows of its topics' settings, which can change while it runs.

The backoff and `max_deliveries` matter when a job fails, and a rate or a pause when a topic gives nothing. The settings
are looked up again at those times, so jobs that succeed cost no lookup.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time

from .._client.calls import Calls
from .._client.settings import WorkerSettings
from .._connection.waiting import spawn
from .._errors import NaradError
from .._process.green import log

#: How often the settings of a topic that gives nothing are looked up.
_MAX_AGE_S = 5.0


class SettingsCache:
    def __init__(self, client: Calls) -> None:
        self._client = client
        self._asked_at: dict[str, float] = {}
        self.known: dict[str, WorkerSettings] = {}
        self.lookups: dict[str, asyncio.Task[None]] = {}

    async def look_up(self, topic: str) -> None:
        self._asked_at[topic] = time.monotonic()
        settings_cache = await self._client._fetch_worker_settings(topic)

        if settings_cache.is_paused and not self.known.get(topic, WorkerSettings()).is_paused:
            log(logging.WARNING, "%s is paused; nothing comes until narad topic resume", topic)
        self.known[topic] = settings_cache

    def refresh(self, topic: str) -> asyncio.Task[None]:
        """Callers at the same time share a call."""

        async def ask() -> None:
            # The last answer stays, and the next poll or nack reports the error.
            with contextlib.suppress(NaradError, RuntimeError):
                await self.look_up(topic)

        if topic not in self.lookups or self.lookups[topic].done():
            self.lookups[topic] = spawn(ask())
        return self.lookups[topic]

    def note_empty(self, topic: str) -> None:
        if time.monotonic() - self._asked_at[topic] >= _MAX_AGE_S:
            self.refresh(topic)
