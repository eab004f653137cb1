"""Stops workers on SIGINT, SIGTERM and SIGHUP, and keeps that from the rest of the program and from forked children."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Container, Iterator
from typing import Any

from .green import Job, native_thread_id

#: Windows has none.
HANGUP = [signal.SIGHUP] if hasattr(signal, "SIGHUP") else []
_DEFAULTS: dict[int, Any] = {signal.SIGINT: signal.default_int_handler}
_DEFAULTS.update(dict.fromkeys([signal.SIGTERM, *HANGUP], signal.SIG_DFL))
#: Signals within this time count as one, since `timeout` sends its signal to the process and to its group.
_DOUBLED_S = 1.0

#: When the workers were signalled, if they were.
_signalled_at: float | None = None
#: The running workers, each with what a signal calls; None if it has an event of its own.
_workers: dict[object, Job | None] = {}
_former_handlers: dict[int, Any] = {}
#: The signal masks of the threads that are in a fork.
_masks: dict[int, set[Any]] = {}


def _install() -> None:
    global _signalled_at
    _signalled_at = None
    for number in _DEFAULTS:
        # A program's own handler of SIGHUP is likely to reload something.
        if (now := signal.getsignal(number)) == signal.SIG_IGN or (number in HANGUP and now != signal.SIG_DFL):
            continue
        try:
            former = signal.signal(number, _on_signal)
        except ValueError:
            raise ValueError("only the main thread gets signals; pass an event as stop") from None
        if former is not _on_signal:
            _former_handlers[number] = former or signal.SIG_DFL


def _restore(but: Container[int] = ()) -> None:
    for number, former in _former_handlers.items():
        # The program may have set another one meanwhile.
        if number not in but and signal.getsignal(number) is _on_signal:
            signal.signal(number, former)


def _on_signal(number: int, _: object) -> None:
    global _signalled_at
    installed = signal.getsignal(number) is _on_signal
    stops = [stop for stop in list(_workers.values()) if stop]
    if _signalled_at is None:
        _signalled_at = time.monotonic()
    for stop in stops:
        stop()
    # systemd can send SIGHUP after SIGTERM, and means one stop. Without workers, the program has put this handler back.
    if not stops or (number not in HANGUP and time.monotonic() - _signalled_at >= _DOUBLED_S):
        _restore(but=HANGUP if stops else ())
        if installed:
            signal.raise_signal(number)


@contextlib.contextmanager
def working(stop: Job | None) -> Iterator[None]:
    """Surrounds a worker. With `stop`, the first stop signal calls that.

    A SIGINT or SIGTERM a second later does what it did before. A signal that the program ignores stays ignored.
    """
    worker = object()
    _workers[worker] = stop
    try:
        if stop:
            _install()
        yield
    finally:
        if _workers.pop(worker, None) and not any(list(_workers.values())):
            with contextlib.suppress(ValueError):  # off the main thread nothing was installed
                _restore()


def _block() -> None:
    # Python drops a signal that reaches a child before its hooks have run, as that of `start(); terminate()` does.
    if _workers:
        _masks[native_thread_id()] = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS)


def _unblock() -> None:
    if (mask := _masks.pop(native_thread_id(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _belongs_to_event_loop(handler: Any) -> bool:
    module = getattr(getattr(handler, "func", handler), "__module__", None) or ""
    return module.partition(".")[0] in ("asyncio", "uvloop")


def _reset_in_child() -> None:
    try:
        if _workers:
            _workers.clear()
            _restore()
            # An event loop's handlers do nothing in a child, and its wakeup descriptor would signal the parent.
            signal.set_wakeup_fd(-1)
            for number, default in _DEFAULTS.items():
                if _belongs_to_event_loop(signal.getsignal(number)):
                    signal.signal(number, default)
    finally:
        _unblock()
        _masks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_in_child)
