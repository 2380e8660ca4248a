"""Records the progress of a restore into a cluster, so that `--resume` can continue it.

The object `restore-DIGEST` has the progress as one line of JSON, and that line's SHA-256. The
digest identifies the cluster and what is restored. The object is in a storage of the user's
choice, by default in $XDG_STATE_HOME/bkctl (~/.local/state/bkctl). Finished work is recorded as
ranges of numbers, so the checkpoint stays small, and has no keys or credentials. It is replaced
atomically from time to time: what a crash loses is done again. Progress that can name tables of an
encrypted backup is sealed with the backup's key.
"""

from __future__ import annotations

import hashlib
import math
import re
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct, field

from bkctl.errors import StorageError, UsageError
from bkctl.process.folders import state_directory
from bkctl.repository.locking.lock import LockLostError, RepositoryLock, repository_lock
from bkctl.restore.cluster.advice import selection_of
from bkctl.restore.cluster.checkpoint_lock import LockPermit, checkpoint_lock
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.plan import RestorePlan
from bkctl.storage.base import NotFoundError, Storage
from bkctl.storage.noop import NoopStorage
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.verdict.notice import Notify

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_PREFIX = "restore-"
_NAME = re.compile(rf"{_PREFIX}[0-9a-f]{{16}}")
_MAX_BYTES = 1 << 30
_MOST_LISTED = 5
# The least time between two saves of the progress. Object stores limit the writes to one object.
_LOCAL_SECONDS, _CLOUD_SECONDS = 0.05, 5.0
# After a save, this many times its duration passes before the next one.
_PATIENCE = 20


class Numbers(Struct, array_like=True):
    """A set of numbers, stored as the ascending bounds of its ranges: start, end, start, ..."""

    bounds: list[int] = field(default_factory=list)

    def __contains__(self, number: int) -> bool:
        return bisect_right(self.bounds, number) % 2 == 1

    def add(self, number: int) -> None:
        """Add a number to the set."""
        place = bisect_right(self.bounds, number)
        if place % 2:
            return
        joins_before = place > 0 and self.bounds[place - 1] == number
        joins_after = place < len(self.bounds) and self.bounds[place] == number + 1
        new = [number] * (not joins_before) + [number + 1] * (not joins_after)
        self.bounds[place - joins_before : place + joins_after] = new

    def within(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the set's ranges, limited to `[start, end)`."""
        place = bisect_right(self.bounds, start) // 2 * 2
        while place < len(self.bounds) and self.bounds[place] < end:
            yield max(start, self.bounds[place]), min(end, self.bounds[place + 1])
            place += 2


class CheckpointSubject(Struct, frozen=True):
    """The identity of a checkpoint: the target cluster, and a description of the restore."""

    cluster_id: int
    description: str


class _CheckpointFile(Struct, frozen=True, omit_defaults=True):
    subject: CheckpointSubject
    state: msgspec.Raw
    lease: int = 0
    sealed: bytes = b""
    compared_at: int = 0


class Checkpoint[State]:
    """The stored progress of one restore. Threads may share it.

    `state` is what an earlier run has recorded, or what was passed to `begin`. It is None if there
    is nothing to resume. Unless the checkpoint `is_kept`, nothing is stored. With `on_failure`, a
    failure of the storage is passed to it instead of being raised. `cipher` seals the state.

    `lease` is the lease in PD under which hosts may be writing, or 0. It is stored with the state.
    So is `compared_at`, a time before the first load as of which the data is compared, or 0.
    `permit` does for a local worker what `guard` does for this process.
    """

    def __init__(
        self,
        storage: Storage,
        name: str,
        subject: CheckpointSubject,
        lock: RepositoryLock | None,
        on_failure: Callable[[StorageError], None] | None = None,
        cipher: Cipher | None = None,
    ) -> None:
        self._storage, self.name, self._subject, self._lock = storage, name, subject, lock
        self._on_failure, self._cipher = on_failure, cipher
        self._pause = _LOCAL_SECONDS if storage.url.startswith("local:") else _CLOUD_SECONDS
        self._threads = threading.RLock()
        self._next_save = 0.0
        self._is_changed = False
        self.is_kept = not storage.discards
        self.state: State | None = None
        self.lease = self.compared_at = 0
        self.permit = LockPermit()

    def read(self, kind: type[State]) -> bool:
        """Load `state`, of type `kind`, if it is stored; return False if it cannot be parsed."""
        content = b""
        with self._storing(), suppress(NotFoundError):
            content = self._storage.read(self.name, _MAX_BYTES)
        try:
            if content:
                stored = _unpack(content)
                state: bytes | None = bytes(stored.state)
                if stored.sealed and self._cipher is not None:
                    state = self._cipher.unseal(stored.sealed, self.name.encode())
                if state is None:
                    return False
                self.state, self.lease = msgspec.json.decode(state, type=kind), stored.lease
                self.compared_at = stored.compared_at
        except (msgspec.MsgspecError, ValueError):
            return False
        return True

    @contextmanager
    def _storing(self) -> Iterator[None]:
        try:
            yield
        except StorageError as e:
            if self._on_failure is None or isinstance(e, LockLostError):
                raise
            self._on_failure(e)

    def begin(self, state: State) -> None:
        """Store `state` in place of any earlier one, before the cluster is changed."""
        self.state = state
        self.save()

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Let a block change `state`, and store it if the last save was long enough ago.

        If the block is interrupted, the state may be half changed, and `flush` does not store it.
        """
        with self._threads:
            self._is_changed = False
            yield
            self._is_changed = True
            if time.monotonic() >= self._next_save:
                self.save()

    def save(self) -> None:
        """Store `state` now. Raise StorageError on failure, or if another run has taken over."""
        assert self._lock is not None
        with self._threads:
            started_at = time.monotonic()
            with self._storing():
                self._lock.check()
                self._storage.write(self.name, self._pack())
            now = time.monotonic()
            self._next_save = now + max(self._pause, _PATIENCE * (now - started_at))
            self._is_changed = False

    def _pack(self) -> bytes:
        state, sealed = msgspec.json.encode(self.state), b""
        if self._cipher is not None:
            state, sealed = b"null", self._cipher.seal(state, self.name.encode())
        line = msgspec.json.encode(
            _CheckpointFile(self._subject, msgspec.Raw(state), self.lease, sealed, self.compared_at)
        )
        return b"%s\n%s\n" % (line, hashlib.sha256(line).hexdigest().encode())

    def guard(self) -> float:
        """Raise StorageError if another run has taken over the checkpoint's lock.

        An importer calls this as its `Guard` before it writes. The result is the deadline for the
        write, which is always infinite.
        """
        assert self._lock is not None
        with self._storing():
            self._lock.check()
        return math.inf

    def flush(self) -> None:
        """Store `state` if it has changed since the last save."""
        if self._is_changed:
            self.save()

    def finish(self) -> None:
        """Delete the checkpoint, because there is nothing left to resume."""
        with self._threads:
            with self._storing():
                self._storage.delete(self.name)
            self.state, self._is_changed = None, False

    def has_alike(self) -> bool:
        """Return whether a restore of the same backup into the same cluster is unfinished.

        It may be of other keys or files than this one.
        """
        return self._subject.description in self._others()

    def missing_error(self) -> UsageError:
        """Return the error for `--resume` without a checkpoint, listing any unfinished restores."""
        others = "; ".join(islice(self._others(), _MOST_LISTED))
        advice = (
            f"Other restores into this cluster are unfinished: {others}. To continue one, select "
            "the same backup, keys and tables as it did"
            if others
            else "If it was started on another machine or with --checkpoint-storage, specify the "
            "same place. If a newer backup has been taken since, specify the original backup by "
            "name. If the restore has finished or never began, omit --resume"
        )
        return UsageError(
            "cannot resume: no unfinished restore of this backup into this cluster is recorded in "
            f"{self._storage.url} (checkpoint {self.name}). {advice}"
        )

    def _others(self) -> Iterator[str]:
        with suppress(NotFoundError):
            names = (info.name for info in self._storage.list(after=_PREFIX))
            for name in takewhile(lambda name: name.startswith(_PREFIX), names):
                # A checkpoint that cannot be read is reported to the restore that it belongs to.
                with suppress(NotFoundError, msgspec.MsgspecError, ValueError):
                    if _NAME.fullmatch(name):
                        subject = _unpack(self._storage.read(name, _MAX_BYTES)).subject
                        if subject.cluster_id == self._subject.cluster_id:
                            yield subject.description


def _unpack(content: bytes) -> _CheckpointFile:
    line, _, checksum = content.partition(b"\n")
    if checksum.strip() != hashlib.sha256(line).hexdigest().encode():
        raise ValueError("the checksum does not match")
    return msgspec.json.decode(line, type=_CheckpointFile)


@contextmanager
def open_checkpoint[State](
    place: StorageSpec | None,
    digest: str,
    subject: CheckpointSubject,
    kind: type[State],
    warn: Notify | None,
    *,
    resumes: bool,
    is_optional: bool = False,
    cipher: Cipher | None = None,
) -> Iterator[Checkpoint[State]]:
    """Lock and read the checkpoint of the restore that `digest` identifies.

    `place` is None for the default directory. Without `warn`, as in a dry run, the checkpoint is
    neither locked nor writable. If it `is_optional`, a failure of its storage is only a warning.
    Raise UsageError if the same restore is running, or if it `resumes` a corrupt checkpoint.
    """
    name, spec, lock = f"{_PREFIX}{digest[:16]}", place or _default_place(), None
    has_failed = False

    def warn_once(e: StorageError) -> None:
        nonlocal has_failed
        if warn is not None and not has_failed:
            warn(f"cannot update the restore checkpoint, so --resume may repeat some work: {e}")
        has_failed = True

    with ExitStack() as stack:
        storage = stack.enter_context(open_storage(spec))
        try:
            if warn is not None:
                folder = Path(spec.path) if spec.scheme == "local" else None
                locking = checkpoint_lock(storage, folder, name, warn, is_shared=place is not None)
                lock = stack.enter_context(locking)
        except StorageError as e:
            problem = (
                f"cannot create the restore checkpoint: {e}, or specify a writable place with "
                "--checkpoint-storage"
            )
            if warn is None or not is_optional:
                raise StorageError(problem) from None
            warn(f"{problem}. This restore continues, but cannot be resumed")
            storage = NoopStorage()
            lock = stack.enter_context(repository_lock(storage, "restore"))
        checkpoint = Checkpoint[State](
            storage, name, subject, lock, warn_once if is_optional else None, cipher
        )
        if lock is not None and checkpoint.is_kept:
            checkpoint.permit = LockPermit(spec, lock.of.name, lock.token, is_optional)
        if not checkpoint.read(kind):
            problem = (
                f"{storage.url}: cannot read the restore checkpoint {name}: it is corrupt, or from "
                "another release of bkctl"
            )
            if resumes:
                raise UsageError(f"{problem}. To start again, omit --resume")
            if warn is not None:
                warn(f"{problem}. This restore replaces it")
        try:
            yield checkpoint
        except BaseException:
            try:
                checkpoint.flush()
            except StorageError as e:
                assert warn is not None
                warn(f"cannot record the latest progress, so --resume repeats some work: {e}")
            raise
        checkpoint.flush()


def _default_place() -> StorageSpec:
    return StorageSpec("local", path=str(state_directory()))


def open_file_checkpoint(
    cluster_id: int, plan: RestorePlan, request: ClusterRequest, warn: Notify | None
) -> AbstractContextManager[Checkpoint[Numbers]]:
    """Open the checkpoint of `restore --pd`, which lists the ingested files by number.

    It has a state once an attempt has started writing. `warn` is None for a read-only dry run.
    """
    subject = CheckpointSubject(cluster_id, f"{selection_of(request.what, plan)} with --pd")
    place, digest = request.checkpoint_storage, _digest(cluster_id, plan)
    return open_checkpoint(place, digest, subject, Numbers, warn, resumes=request.resume)


def _digest(cluster_id: int, plan: RestorePlan) -> str:
    digest = hashlib.sha256(str(cluster_id).encode())
    for backup in plan.chain:
        digest.update(f"\n{backup.name}".encode("utf-8", "surrogateescape"))
    for planned in plan.files:
        start, end = planned.window or (b"", b"")
        file = f"{planned.number} {planned.file.sha256.hex()}"
        digest.update(f"\n{file} {start.hex()} {end.hex()}".encode())
    return digest.hexdigest()
