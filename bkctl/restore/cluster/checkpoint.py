"""What of a restore into a cluster is done, so that another run can go on from there.

The cluster has no place for it, and the repository may not be written to: so it is a file of the
user's, in $XDG_STATE_HOME/bkctl (~/.local/state/bkctl). Its name is a digest of the cluster, the
backups, and the keys and files asked for: another restore has another one. A line a file done: its
number, and its SHA-256 in hexadecimal.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import threading
from pathlib import Path

from bkctl.errors import StorageError, UsageError
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.process.shortage import reason_of
from bkctl.restore.plan import RestorePlan


class Journal:
    """A context manager that holds the file, so that no two runs do the same; for many threads."""

    def __init__(self, cluster_id: int, plan: RestorePlan) -> None:
        """Open it, or make it; UsageError where another run has it, StorageError without room."""
        home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        self.path = Path(home) / "bkctl" / f"restore-{_digest(cluster_id, plan)}"
        self._lock = threading.Lock()
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._file = os.open(
                self.path,
                os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW,
                0o600,
            )
        except OSError as e:
            raise StorageError(
                f"{self.path}: cannot be made ({reason_of(e)}); it tells what is restored already, "
                "set XDG_STATE_HOME to a directory with space"
            ) from None
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._file)
            raise UsageError(
                f"{self.path}: another run restores the same to the same cluster; wait for it"
            ) from None
        self._done = frozenset(self._read())

    def __enter__(self) -> Journal:
        return self

    def __exit__(self, *error: object) -> None:
        # Of a run that did nothing nothing is to be taken up.
        if not os.fstat(self._file).st_size:
            self.finish()
        os.close(self._file)

    @property
    def is_begun(self) -> bool:
        """Whether an earlier run put something into the cluster."""
        return bool(self._done)

    def has(self, planned: PlannedFile) -> bool:
        """Whether an earlier run put this file into the cluster, all of it."""
        return _line(planned) in self._done

    def add(self, planned: PlannedFile) -> None:
        """Note that a file is in the cluster."""
        with self._lock:
            os.write(self._file, f"{_line(planned)}\n".encode())

    def begin(self) -> None:
        """Note that something may be in the cluster from now on; nothing before counts."""
        os.ftruncate(self._file, 0)
        self._done = frozenset()
        os.write(self._file, b"begun\n")

    def finish(self) -> None:
        """All is in the cluster: there is nothing to be taken up."""
        with contextlib.suppress(FileNotFoundError):
            self.path.unlink()

    def _read(self) -> list[str]:
        size = os.fstat(self._file).st_size
        # What a death cut off is no whole line, and none of the files'.
        return os.pread(self._file, size, 0).decode("ascii", "replace").split("\n")[:-1]


def _line(planned: PlannedFile) -> str:
    return f"{planned.number} {planned.file.sha256.hex()}"


def _digest(cluster_id: int, plan: RestorePlan) -> str:
    digest = hashlib.sha256(str(cluster_id).encode())
    for backup in plan.chain:
        digest.update(f"\n{backup.name}".encode("utf-8", "surrogateescape"))
    for planned in plan.files:
        start, end = planned.window or (b"", b"")
        digest.update(f"\n{_line(planned)} {start.hex()} {end.hex()}".encode())
    return digest.hexdigest()[:16]
