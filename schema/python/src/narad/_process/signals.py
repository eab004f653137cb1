"""Stops workers at SIGINT, SIGTERM and SIGHUP, and then passes the signal on to the program.

Forked children get the program's own signal handlers back.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Container, Iterator
from typing import Any

from .green import Job, native_thread_id

#: SIGHUP, in a list that is empty on Windows.
HANGUP = [signal.SIGHUP] if hasattr(signal, "SIGHUP") else []
#: The stop signals, each with the handler that Python starts with.
_DEFAULTS: dict[int, Any] = {signal.SIGINT: signal.default_int_handler}
_DEFAULTS.update(dict.fromkeys([signal.SIGTERM, *HANGUP], signal.SIG_DFL))
#: Signals within this time count as one, since `timeout` sends its signal both to the process and
#: to its group.
_DOUBLED_S = 1.0

#: When the workers were signalled, if they were.
_signalled_at: float | None = None
#: The running workers, each with the function that stops it at a signal. That is None for a worker
#: with a stop event of its own.
_workers: dict[object, Job | None] = {}
#: For each signal, the handler that the package's own has replaced.
_former_handlers: dict[int, Any] = {}
#: The signals that the program has yet to hear of, each with the workers that have to end first.
_held_back: dict[int, set[object]] = {}
#: The signal masks of the threads that are in a fork.
_masks: dict[int, set[Any]] = {}


def _install() -> None:
    """Installs the package's handler for the stop signals, and remembers the former ones.

    A signal that the program ignores stays ignored. The next signal counts as a first one.
    """
    global _signalled_at
    _signalled_at = None

    for number in _DEFAULTS:
        current = signal.getsignal(number)
        if current == signal.SIG_IGN:
            continue
        # A program's own handler of SIGHUP stays, since that likely reloads and means no stop.
        if number in HANGUP and current != signal.SIG_DFL:
            continue

        try:
            former = signal.signal(number, _on_signal)
        except ValueError:
            raise ValueError("only the main thread gets signals; pass an event as stop") from None
        if former is not _on_signal:  # an earlier worker may have installed it
            _former_handlers[number] = former or signal.SIG_DFL  # None is a handler set from C


def _restore(except_for: Container[int] = ()) -> None:
    """Puts the former signal handlers back."""
    for number, former in _former_handlers.items():
        # A handler that the program has set in place of the package's stays.
        if number not in except_for and signal.getsignal(number) is _on_signal:
            signal.signal(number, former)


def _on_signal(number: int, _: object) -> None:
    """Stops the running workers, except those with a stop event of their own.

    If there are none to stop, or a SIGINT or SIGTERM comes `_DOUBLED_S` or more after the first
    signal, it puts the former handlers back. If it was the installed handler, it then raises the
    signal again for them.
    """
    global _signalled_at
    # This handler is not the installed one if a later handler of the program's has called it.
    is_installed = signal.getsignal(number) is _on_signal
    stop_functions = [stop for stop in list(_workers.values()) if stop]
    if _signalled_at is None:
        _signalled_at = time.monotonic()

    # The program's own handler hears of one signal, but only after these workers have ended.
    if stop_functions and not _held_back and _is_program_handler(_former_handlers.get(number)):
        _held_back[number] = {worker for worker, stop in list(_workers.items()) if stop}
    for stop in stop_functions:
        stop()

    # SIGHUP is never a second signal, since systemd can send it after SIGTERM and means one stop.
    is_second_signal = number not in HANGUP and time.monotonic() - _signalled_at >= _DOUBLED_S

    # Without workers, this handler runs only because the program has put it back or called it.
    # With workers it stays in place for SIGHUP, which must not end the process while they stop.
    if is_second_signal or not stop_functions:
        _restore(except_for=HANGUP if stop_functions else ())
        _held_back.pop(number, None)
        if is_installed:
            signal.raise_signal(number)


@contextlib.contextmanager
def handle_stop_signals(stop: Job | None) -> Iterator[None]:
    """Registers a worker for the time of a block, and has stop signals call `stop`, if given.

    The first stop signal calls `stop`, and after the block the program's own handler. A SIGINT or
    SIGTERM a second later does what it did before. A signal that the program ignores stays ignored.
    """
    worker = object()
    _workers[worker] = stop
    try:
        if stop:
            _install()
        yield
    finally:
        had_stop = _workers.pop(worker, None)
        if had_stop and not any(list(_workers.values())):
            with contextlib.suppress(ValueError):  # off the main thread nothing was installed
                _restore()
        _pass_on_after(worker)


def _pass_on_after(worker: object) -> None:
    """Calls the program's handler for each held-back signal whose last worker has ended."""
    for number, workers in list(_held_back.items()):
        workers.discard(worker)
        if not workers and _held_back.pop(number, None) is not None:
            _former_handlers[number](number, sys._getframe())


def _is_program_handler(handler: Any) -> bool:
    """Returns whether this is a handler of the program's own, to be called after the workers.

    Python's default handler would end a program that has work left, and an event loop hears of each
    signal by itself.
    """
    return callable(handler) and handler is not signal.default_int_handler and not _belongs_to_event_loop(handler)


def _block_signals() -> None:
    """Blocks the stop signals on a thread that is about to fork, if any worker is running.

    Python drops a signal that reaches a child before its hooks have run, as the one from
    `start(); terminate()` does.
    """
    if _workers:
        _masks[native_thread_id()] = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS)


def _unblock_signals() -> None:
    """Restores the thread's signal mask after a fork."""
    mask = _masks.pop(native_thread_id(), None)
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _belongs_to_event_loop(handler: Any) -> bool:
    """Returns whether asyncio or uvloop has installed this signal handler."""
    function = getattr(handler, "func", handler)  # it may be a `functools.partial`
    module = getattr(function, "__module__", None)
    if not module:  # a method written in C
        module = type(getattr(function, "__self__", None)).__module__
    return module.partition(".")[0] in ("asyncio", "uvloop")


def _reset_in_child() -> None:
    """Gives the child of a process with workers the program's own signal handlers back.

    It also unblocks the stop signals, which were blocked for the fork.
    """
    try:
        if _workers:
            _workers.clear()
            _held_back.clear()
            _restore()

            # An event loop's handlers do nothing in a child, and its wakeup descriptor would
            # signal the parent.
            signal.set_wakeup_fd(-1)
            for number, default in _DEFAULTS.items():
                if _belongs_to_event_loop(signal.getsignal(number)):
                    signal.signal(number, default)
    finally:
        _unblock_signals()
        _masks.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_in_child)
