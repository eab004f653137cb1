"""Stops workers on SIGINT, SIGTERM and SIGHUP, then tells the program, and keeps that from forked children."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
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
#: The signals that the program has yet to hear of, each with the workers that are to end first.
_held_back: dict[int, set[object]] = {}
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
    if stops and not _held_back and _is_programs(_former_handlers.get(number)):
        _held_back[number] = {worker for worker, stop in list(_workers.items()) if stop}
    for stop in stops:
        stop()
    # systemd can send SIGHUP after SIGTERM, and means one stop. Without workers, the program has put this handler back.
    if not stops or (number not in HANGUP and time.monotonic() - _signalled_at >= _DOUBLED_S):
        _restore(but=HANGUP if stops else ())
        _held_back.pop(number, None)
        if installed:
            signal.raise_signal(number)


@contextlib.contextmanager
def handle_stop_signals(stop: Job | None) -> Iterator[None]:
    """Surrounds a worker. With `stop`, the first stop signal calls that, and after the worker the program's handler.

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
        _pass_on_after(worker)


def _pass_on_after(worker: object) -> None:
    for number, workers in list(_held_back.items()):
        workers.discard(worker)
        if not workers and _held_back.pop(number, None) is not None:
            _former_handlers[number](number, sys._getframe())


def _is_programs(handler: Any) -> bool:
    """Python's own would end a program that has work left. An event loop hears of each signal by itself."""
    return callable(handler) and handler is not signal.default_int_handler and not _belongs_to_event_loop(handler)


def _block() -> None:
    # Python drops a signal that reaches a child before its hooks have run, as that of `start(); terminate()` does.
    if _workers:
        _masks[native_thread_id()] = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS)


def _unblock() -> None:
    if (mask := _masks.pop(native_thread_id(), None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _belongs_to_event_loop(handler: Any) -> bool:
    function = getattr(handler, "func", handler)
    module = getattr(function, "__module__", None) or type(getattr(function, "__self__", None)).__module__
    return module.partition(".")[0] in ("asyncio", "uvloop")


def _reset_in_child() -> None:
    try:
        if _workers:
            _workers.clear()
            _held_back.clear()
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
