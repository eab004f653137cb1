"""What a forked child does with the parent's connections and handlers: it leaves them to the parent."""

from __future__ import annotations

import _socket
import contextlib
import os
import socket
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

#: The parent's objects. A child never frees them: tasks would complain, and pycapnp aborts off its objects' thread.
inherited: list[object] = []
#: The thread or greenlet that has forked this process.
forked_by: int | None = None

_pid = os.getpid()
_resets: list[Callable[[], None]] = []
_inodes: weakref.WeakKeyDictionary[socket.socket, int] = weakref.WeakKeyDictionary()


def in_child(reset: Callable[[], None]) -> Callable[[], None]:
    """Registers a function that runs once in each forked child."""
    _resets.append(reset)
    return reset


def notice() -> None:
    """Runs the resets after a fork. Calls do this too: a server written in C may fork without Python's hooks."""
    global _pid, forked_by
    if _pid != os.getpid():
        forked_by = threading.get_ident()
        _pid = os.getpid()
        for reset in _resets:
            reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=notice)


def comes_without_hooks() -> bool:
    """Whether this process will fork behind Python's back, as uWSGI's master does.

    A child then hangs for good if another thread wanted the interpreter's lock at that moment.
    """
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0 and uwsgi.mule_id() == 0


def withhold(connection: socket.socket) -> None:
    """Keeps a socket from children, which could disturb it, or hold it open after the parent has ended."""
    _inodes[connection] = os.fstat(connection.fileno()).st_ino


@in_child
def _disconnect() -> None:
    # The descriptors are replaced, not closed: the inherited objects still know their numbers.
    for connection, inode in list(_inodes.items()):
        with contextlib.suppress(OSError):  # it is closed already
            if os.fstat(connection.fileno()).st_ino == inode:
                with contextlib.closing(_socket.socket()) as nothing:  # a type that no library patches
                    os.dup2(nothing.fileno(), connection.fileno(), inheritable=False)
    _inodes.clear()


def exit_child(error: BaseException | None) -> NoReturn:
    """Ends a child that has left the handler which forked it, with the exit code that a program would have."""
    code = 1
    try:
        if error is None:
            code = 0
        elif not isinstance(error, SystemExit):
            traceback.print_exception(type(error), error, error.__traceback__)
        elif error.code is None or isinstance(error.code, int):
            code = (error.code or 0) & 0xFF
        else:
            print(error.code, file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)  # the callers' cleanup and the exit functions are the parent's
