"""Record the holder of a repository lock, and determine whether that process is still running.

    {"bkctl", "host", "pid", "process_started", "boot_id", "pid_namespace", "command",
     "token", "started_at", "heartbeat", "heartbeat_at", "is_clearing"}

`process_started` is in clock ticks since boot, as in `/proc/<pid>/stat`. Together with the boot ID
and the PID namespace it identifies a process uniquely; a PID alone may have been reused, or may
refer to another process in a container.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from enum import Enum
from pathlib import Path

from msgspec import Struct
from msgspec.structs import asdict

from bkctl import __version__
from bkctl.codec.text.json_text import loads

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_PID_NAMESPACE = "/proc/self/ns/pid"
_DEAD_STATES = frozenset("ZXx")
_MAX_PID = (1 << 31) - 1


class Life(Enum):
    """The state of the process that holds a repository lock: exited, running or unknown.

    The state is unknown unless one of the other two can be proved.
    """

    GONE = "gone"
    ALIVE = "alive"
    UNKNOWN = "unknown"


class Holder(Struct, frozen=True):
    """The process that holds a repository lock, as recorded in the lock file.

    Missing or invalid fields are empty or 0. Times come from the holder's clock.

    - `bkctl`: the holder's bkctl version.
    - `token`: a random value that distinguishes this acquisition of the lock from all others.
    - `heartbeat`: a counter that increases while the process runs.
    - `is_clearing`: the process took over a stale lock only to remove it.
    """

    bkctl: str = ""
    host: str = ""
    pid: int = 0
    process_started: int = 0
    boot_id: str = ""
    pid_namespace: str = ""
    command: str = ""
    token: str = ""
    started_at: str = ""
    heartbeat: int = 0
    heartbeat_at: str = ""
    is_clearing: bool = False

    def encode(self) -> bytes:
        """Serialize this record of the lock holder as the JSON contents of the lock file."""
        return json.dumps(asdict(self)).encode()

    def identity(self) -> dict[str, object]:
        """Return the fields that identify the process, in a form that `parse_holder` can read."""
        fields = asdict(self)
        for name in ("token", "heartbeat", "heartbeat_at", "is_clearing"):
            del fields[name]
        return fields

    def describe(self) -> str:
        """Describe the holder for a message, as in `bkctl backup on host H, pid P, since T`."""
        parts = (
            self.host and f"on host {self.host}",
            self.pid and f"pid {self.pid}",
            self.started_at and f"since {self.started_at}",
            self.heartbeat_at and f"last heartbeat {self.heartbeat_at}",
        )
        known = ", ".join(part for part in parts if part)
        return (
            f"{f'bkctl {self.command}' if self.command else 'a run'} "
            f"{known or 'on an unknown host'}"
        )

    def life(self) -> Life:
        """Return whether the holder's process is running, if this host can determine that."""
        here = _this_place()
        if not self.boot_id or (self.host, self.boot_id, self.pid_namespace) != here:
            return Life.UNKNOWN
        if not 0 < self.pid <= _MAX_PID or not self.process_started:
            return Life.UNKNOWN
        try:
            os.kill(self.pid, 0)
        except ProcessLookupError:
            return Life.GONE
        except OSError:
            pass  # the process exists, but belongs to another user
        started, state = _process_stat(self.pid)
        if not started:
            return Life.UNKNOWN
        is_same_process = started == self.process_started and state not in _DEAD_STATES
        return Life.ALIVE if is_same_process else Life.GONE


def this_process(command: str, now: float) -> Holder:
    """Return the lock holder record that identifies this process, with a new random token.

    `now` is in Unix seconds.
    """
    host, boot_id, pid_namespace = _this_place()
    moment = format_time(now)
    return Holder(
        bkctl=__version__,
        host=host,
        pid=os.getpid(),
        process_started=_process_stat(os.getpid())[0],
        boot_id=boot_id,
        pid_namespace=pid_namespace,
        command=command,
        token=os.urandom(16).hex(),
        started_at=moment,
        heartbeat_at=moment,
    )


def format_time(now: float) -> str:
    """Format Unix seconds as `2026-11-23T10:15:00Z`."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now))


def parse_holder(data: bytes) -> Holder:
    """Parse the untrusted contents of a repository lock file, ignoring invalid fields."""
    try:
        fields = loads(data)
    except ValueError:
        return Holder()
    if not isinstance(fields, dict):
        return Holder()
    known = asdict(Holder())
    return Holder(
        **{
            name: value
            for name, value in fields.items()
            if name in known and type(value) is type(known[name]) and _is_sane(value)
        }
    )


def _is_sane(value: str | int) -> bool:
    if isinstance(value, int):
        return 0 <= value < 1 << 63
    return len(value) <= 256 and value.isprintable()


def _this_place() -> tuple[str, str, str]:
    """Return the host name, boot ID and PID namespace; unavailable values are empty."""
    boot_id = pid_namespace = ""
    with suppress(OSError):
        boot_id = _BOOT_ID.read_text().strip()
    with suppress(OSError):
        pid_namespace = os.readlink(_PID_NAMESPACE)
    return os.uname().nodename, boot_id, pid_namespace


def _process_stat(pid: int) -> tuple[int, str]:
    """Return a process's start time in clock ticks and its state, or (0, "") if unavailable."""
    try:
        # The name in parentheses may hold anything, parentheses too.
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
        return int(fields[19]), fields[0]
    except (OSError, IndexError, ValueError):
        return 0, ""
