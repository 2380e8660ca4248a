"""Records which files of a restore have been ingested, so that `--resume` can skip them.

The cluster has no place for this checkpoint, and the repository may be read-only, so it is a local
file in $XDG_STATE_HOME/bkctl (~/.local/state/bkctl). The file name is a digest of the cluster ID,
the backups, and the requested keys and files, so each restore has its own checkpoint. Each ingested
file adds one line with its number and its SHA-256 in hexadecimal.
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
from bkctl.process.shortage import os_error_reason
from bkctl.restore.plan import RestorePlan


class RestoreCheckpoint:
    """The checkpoint file that records a restore's progress, so that the restore can be resumed.

    Use it as a context manager. Threads may share it. The file is locked while it is open, so that
    two processes cannot run the same restore.
    """

    def __init__(self, cluster_id: int, plan: RestorePlan) -> None:
        """Open or create the checkpoint file for restoring `plan` into this cluster, and lock it.

        Raise UsageError if another process holds the lock, and StorageError if the file cannot be
        created.
        """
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
                f"{self.path}: cannot create the restore checkpoint file: "
                f"{os_error_reason(e)}. Set "
                "XDG_STATE_HOME to a writable directory with free space"
            ) from None
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._file)
            raise UsageError(
                f"{self.path}: cannot lock the restore checkpoint: another process is restoring "
                "the same backup into the same cluster. Wait for it to finish"
            ) from None
        self._done = frozenset(self._read())

    def __enter__(self) -> RestoreCheckpoint:
        return self

    def __exit__(self, *error: object) -> None:
        # A run that changed nothing leaves nothing to resume.
        if not os.fstat(self._file).st_size:
            self.finish()
        os.close(self._file)

    @property
    def is_started(self) -> bool:
        """Whether an earlier attempt at this restore started writing to the cluster."""
        return bool(self._done)

    def has(self, planned: PlannedFile) -> bool:
        """Return whether an earlier attempt at this restore ingested this file completely."""
        return _line(planned) in self._done

    def add(self, planned: PlannedFile) -> None:
        """Record that a file has been ingested."""
        with self._lock:
            os.write(self._file, f"{_line(planned)}\n".encode())

    def begin(self) -> None:
        """Clear the checkpoint file, and record that the restore has started writing data."""
        os.ftruncate(self._file, 0)
        self._done = frozenset()
        os.write(self._file, b"begun\n")

    def finish(self) -> None:
        """Delete the checkpoint file, because there is nothing left to resume."""
        with contextlib.suppress(FileNotFoundError):
            self.path.unlink()

    def _read(self) -> list[str]:
        size = os.fstat(self._file).st_size
        # Ignore a last line without a newline: a crash truncated it.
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
