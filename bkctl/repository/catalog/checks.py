"""Store the results of verifications in the repository, so that later commands can act on them.

    .bkctl-checks/SUBJECT.findings    the open findings; exists only while there are some
    .bkctl-checks/SUBJECT.verified    when each level of verification last passed
    .bkctl-checks/SUBJECT.KIND        further records, which `CheckRecords.write` stores
    .bkctl-checks/clusters-A-B        an empty file, if two clusters were backed up side by side
    .bkctl-checks/newcomer-B          an empty file, if B was the later one of them
    .bkctl-checks/clone-MARKER        an empty file; see `bkctl.repository.catalog.clones`

A subject is a backup, a log backup or the replicas of a cluster. The records are outside the
backups' directories, which can be immutable, and br and earlier releases ignore them. A repository
without records is valid. Nothing is recorded at a URL that is a single backup.

A backup's subject has its name and the hash of its backupmeta. If its directory is renamed, the
hash still leads to its findings.

The records are not encrypted, so findings that are stored with a key quote nothing from the data.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from bkctl.codec.text.json_struct import Sentence, decode, encode
from bkctl.errors import CorruptionError, ReadError
from bkctl.keys import KeyRange
from bkctl.repository.backupmeta.names import CHECKS_FOLDER, META_NAME
from bkctl.storage.base import (
    DeniedError,
    NoSpaceError,
    NotFoundError,
    Storage,
    read_many,
)
from bkctl.storage.stored import open_stored
from bkctl.user_data import unmarked

NOT_RECORDED = "the result cannot be recorded, so backup, prune and status will not know of it"
KEY_LEVEL = "key"
"""The level of a finding that only a check with the encryption key detects, and can clear."""
FAILS_WITH_KEY = "has failed a check with the key, and only verify with the key can clear that"
_FINDINGS, _VERIFIED = ".findings", ".verified"
_CLONE = "clone-"
_NEWCOMER = re.compile(r"newcomer-([0-9]+)")
_CLUSTERS = re.compile(r"clusters-([0-9]+)-([0-9]+)")
_FIXED_TEXT = re.compile(rf"\S+: (is missing|is not valid|has invalid records|{FAILS_WITH_KEY})")
_MAX_BYTES = 4 << 20
_MAX_OF_A_KIND = 32
_MAX_MESSAGE = 500
_ALL_KEYS = KeyRange(b"", b"")
_UnixTime = Annotated[float, Meta(ge=0, le=1 << 36)]


class FindingKind(StrEnum):
    """The kind of problem that a verification found. `FILES` and `ACCESS` prevent a restore."""

    FILES = "files"
    ACCESS = "access"
    ROWS = "rows"
    STORE = "store"
    LOG = "log"
    REPLICAS = "replicas"


class OpenFinding(Struct, frozen=True, omit_defaults=True):
    """A problem that a verification recorded in the repository, and that is still unresolved.

    - `file`: the corrupt file, or "" if only a check of all files can clear the finding.
    - `level`: the least thorough verification level, such as `sha256`, that detects the problem.
    - `keys`: a range of raw user keys that has all differences.
    - `stores`: the stores whose replicas differ from the majority.
    - `is_undecided`: whether the backup only may be wrong, as when a log differs from it.
    """

    kind: FindingKind
    message: Sentence
    found_at: _UnixTime = 0.0
    file: str = ""
    level: str = "sha256"
    keys: KeyRange = _ALL_KEYS
    stores: tuple[int, ...] = ()
    is_undecided: bool = False

    @property
    def needs_key(self) -> bool:
        """Whether the backup passes every check without its encryption key in spite of this."""
        return self.level == KEY_LEVEL

    @property
    def is_difference(self) -> bool:
        """Whether the chain may have wrong data, which later incremental backups inherit."""
        return self.kind is FindingKind.STORE or self.is_undecided


_NO_DETAILS = OpenFinding(FindingKind.FILES, "a check has failed, and its details are not recorded")


def backup_subject(name: str, meta_sha256: bytes) -> str:
    """Return the ID under which a backup's verification results are stored.

    The ID depends on the hash of backupmeta, so a new backup with a reused name gets a new ID.
    """
    return f"backup-{name}-{meta_sha256[:8].hex()}"


def same_backupmeta(subject: str, other: str) -> bool:
    """Return whether two subjects are backups with the same backupmeta, under any names."""
    meta_hash = subject.rpartition("-")[2]
    return bool(meta_hash and _backup_name(other)) and other.endswith(f"-{meta_hash}")


def log_subject(cluster_id: int, task_start_ts: int) -> str:
    """Return the ID under which a log backup's verification results are stored."""
    return f"log-{cluster_id}-{task_start_ts}"


def replicas_subject(cluster_id: int) -> str:
    """Return the ID under which comparisons of a cluster's replicas are recorded."""
    return f"replicas-{cluster_id}"


class CheckRecords:
    """Reads and updates a repository's verification results. Methods can raise StorageError."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage

    def all_findings(self, skipped: Collection[str] = ()) -> dict[str, tuple[OpenFinding, ...]]:
        """Return the unresolved problems of each checked backup, log or cluster that has any.

        The records of the backups that are named in `skipped` are not read.
        """
        subjects = [e for e in self.subjects_with_findings() if _backup_name(e) not in skipped]
        return dict(zip(subjects, read_many(self.findings, subjects), strict=True))

    def subjects_with_findings(self) -> list[str]:
        """Return the IDs of the backups, logs and clusters that have unresolved problems."""
        return [name.removesuffix(_FINDINGS) for name in self._names() if name.endswith(_FINDINGS)]

    def findings(self, subject: str) -> tuple[OpenFinding, ...]:
        """Return the unresolved problems of the backup, log or cluster with the ID `subject`.

        If the file that stores them is invalid, that is itself returned as a problem.
        """
        try:
            return decode(self._read(subject + _FINDINGS), tuple[OpenFinding, ...])
        except NotFoundError:
            return ()
        except (ValueError, CorruptionError):
            return (_NO_DETAILS,)

    def verified_subjects(self) -> set[str]:
        """Return the IDs of the backups and logs that have ever passed a verification."""
        return {name.removesuffix(_VERIFIED) for name in self._names() if name.endswith(_VERIFIED)}

    def verified(self, subject: str) -> dict[str, float]:
        """Map each verification level, such as `sha256`, to the Unix time it was last passed.

        `subject` is the ID of the backup or log that was verified. An unreadable record, such as
        an archived one, proves no pass.
        """
        try:
            return decode(self._read(subject + _VERIFIED), dict[str, _UnixTime])
        except (NotFoundError, DeniedError, ReadError, ValueError, CorruptionError):
            return {}

    def update(
        self,
        subject: str,
        found: Collection[OpenFinding],
        cleared: Collection[OpenFinding] = (),
        former: Collection[str] = (),
    ) -> None:
        """Store the newly `found` problems, and remove the problems that are `cleared`.

        `subject` is the ID of the backup, log or cluster that was verified. The findings of its
        `former` IDs move to that one.
        """
        if not (found or cleared or former) or self._is_single_backup():
            return
        if self._storage.meta_cipher is not None:
            found = list(map(_without_data, found))
        kept = (e for own in (subject, *former) for e in self.findings(own) if e not in cleared)
        self._store(subject, _bounded([*kept, *found]))
        self._storage.delete_all(f"{CHECKS_FOLDER}/{each}{_FINDINGS}" for each in former)

    def _store(self, subject: str, findings: list[OpenFinding]) -> None:
        name = f"{CHECKS_FOLDER}/{subject}{_FINDINGS}"
        if not findings:
            self._storage.delete(name)
            return
        try:
            self._storage.write(name, encode(findings))
        except NoSpaceError:
            if all(each.kind is not FindingKind.FILES for each in findings):
                raise
            # A full disk is about to be pruned, which must know. An empty file needs no space.
            self._storage.write(name, b"")

    def add_pass(self, subject: str, level: str, now: float) -> None:
        """Record that all files of the backup or log with the ID `subject` passed verification.

        `level` says how thorough it was, such as `sha256` or `deep`. `now` is in Unix seconds.
        """
        if not self._is_single_backup():
            times = self.verified(subject) | {level: round(now, 3)}
            self._storage.write(f"{CHECKS_FOLDER}/{subject}{_VERIFIED}", json.dumps(times).encode())

    def kinds(self, subject: str) -> list[str]:
        """Return the kinds of the records that exist for `subject`."""
        own = f"{subject}."
        return [name.removeprefix(own) for name in self._names() if name.startswith(own)]

    def read[T](
        self, subject: str, kind: str, shape: type[T], *, is_sealed: bool = False
    ) -> T | None:
        """Return the record of one `kind` about `subject`, or None if it is absent or invalid."""
        name, cipher = f"{subject}.{kind}", self._storage.meta_cipher
        try:
            data = self._read(name)
            if is_sealed and cipher is not None:
                data = cipher.unseal(data, name.encode()) or b""
            return decode(data, shape)
        except (NotFoundError, ValueError, CorruptionError):
            return None

    def write(self, subject: str, kind: str, record: object, *, is_sealed: bool = False) -> None:
        """Store a struct as the record of one `kind` about `subject`. `kind` has no hyphen.

        If the repository has a key, nobody else can write a record that `is_sealed`.
        """
        name, data, cipher = f"{subject}.{kind}", encode(record), self._storage.meta_cipher
        if is_sealed and cipher is not None:
            data = cipher.seal(data, name.encode())
        if not self._is_single_backup():
            self._storage.write(f"{CHECKS_FOLDER}/{name}", data)

    def delete(self, subject: str, kinds: Iterable[str]) -> None:
        """Delete the records of these `kinds` about `subject`."""
        self._storage.delete_all(f"{CHECKS_FOLDER}/{subject}.{kind}" for kind in kinds)

    def concurrent_clusters(self) -> set[tuple[int, int]]:
        """Return the pairs of cluster IDs that `add_concurrent_clusters` has recorded."""
        found = filter(None, map(_CLUSTERS.fullmatch, self._names()))
        return {(int(each[1]), int(each[2])) for each in found}

    def add_concurrent_clusters(self, pairs: Collection[tuple[int, int]]) -> None:
        """Record that neither cluster of a pair replaced the other, before the proof is deleted."""
        for one, other in set(pairs) - self.concurrent_clusters() if pairs else ():
            self._storage.write(f"{CHECKS_FOLDER}/clusters-{one}-{other}", b"")

    def clones(self) -> frozenset[str]:
        """Return the markers that `add_clones` has recorded."""
        return frozenset(e.removeprefix(_CLONE) for e in self._names() if e.startswith(_CLONE))

    def newcomers(self, pairs: Collection[tuple[int, int]]) -> set[int]:
        """Return the recorded newcomers, and those of the (original, newcomer) cluster IDs.

        After a removal, the backups no longer show which of two concurrent clusters came first.
        """
        known = self.concurrent_clusters() if pairs else set()
        recorded = {int(each[1]) for each in map(_NEWCOMER.fullmatch, self._names()) if each}
        return recorded | {pair[1] for pair in pairs if (min(pair), max(pair)) not in known}

    def add_newcomers(self, pairs: Collection[tuple[int, int]]) -> None:
        """Record the second cluster of each pair, before `add_concurrent_clusters` is called."""
        for cluster_id in self.newcomers(pairs) - self.newcomers(()) if pairs else ():
            self._storage.write(f"{CHECKS_FOLDER}/newcomer-{cluster_id}", b"")

    def add_clones(self, markers: Iterable[str]) -> None:
        """Record the cluster ID of a clone, or the sites of its stores."""
        for marker in markers:
            self._storage.write(f"{CHECKS_FOLDER}/{_CLONE}{marker}", b"")

    def remove_obsolete(self, backup_names: Collection[str]) -> None:
        """Delete the stored verification results of all backups except `backup_names`."""
        self._storage.delete_all(
            f"{CHECKS_FOLDER}/{name}"
            for name in self._names()
            if (backup := _backup_name(name)) and backup not in backup_names
        )

    def _names(self) -> list[str]:
        with suppress(NotFoundError):
            return [info.name.partition("/")[2] for info in self._storage.list(CHECKS_FOLDER)]
        return []

    def _read(self, name: str) -> bytes:
        with open_stored(self._storage, f"{CHECKS_FOLDER}/{name}", _MAX_BYTES) as stored:
            return stored.stream().take(stored.size)

    def _is_single_backup(self) -> bool:
        return self._storage.stat(META_NAME) is not None


def _backup_name(record: str) -> str:
    """Return the name of the backup that a record is about, or "" for another subject."""
    return record.removeprefix("backup-").rpartition("-")[0] if record.startswith("backup-") else ""


def _without_data(finding: OpenFinding) -> OpenFinding:
    """Remove the keys, and any description of a file's damage, which can quote decrypted bytes."""
    message = unmarked(finding.message)
    if finding.kind is FindingKind.FILES and not _FIXED_TEXT.fullmatch(message):
        message = f"{finding.file or 'a file'}: is corrupt or missing"
    return replace(finding, message=message, keys=_ALL_KEYS)


def _bounded(findings: Iterable[OpenFinding]) -> list[OpenFinding]:
    """Deduplicate verification problems, and limit their number and message length for storage.

    More than `_MAX_OF_A_KIND` problems of one kind are replaced by a single summary. A finding that
    needs the key stays apart, because a check without the key can clear the others.
    """
    distinct = {(e.kind, e.file, e.keys, e.stores, e.needs_key): e for e in findings}
    result = [each for each in distinct.values() if each.needs_key][-1:]
    for kind in FindingKind:
        own = [
            replace(e, message=unmarked(e.message)[:_MAX_MESSAGE])
            for e in distinct.values()
            if e.kind is kind and not e.needs_key
        ]
        if len(own) > _MAX_OF_A_KIND:
            message = f"{own[0].message} (and {len(own) - 1:,} more findings)"
            level = "deep" if any(each.level == "deep" for each in own) else "sha256"
            stores = tuple(sorted({store for each in own for store in each.stores}))
            own = [OpenFinding(kind, message, own[0].found_at, level=level, stores=stores)]
        result += own
    return result
