"""Decide which backups without an HMAC a command with the key may choose by itself.

Anybody can write such a backup. The first authenticated backup of a repository therefore adopts
those that are there, and `verify --adopt` adopts others. An adoption has two entries: the backup's
`adoption_id`, and its subject, which shows that a backup of that name has changed. They are in:

    the report of each later backup      which nobody can change without the key
    .bkctl-checks/SUBJECT.adopted        a sealed record, which `copy` takes along without the key
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.names import CHECKS_FOLDER
from bkctl.repository.catalog.checks import CheckRecords, backup_subject
from bkctl.repository.catalog.entries.adoption_id import id_without_report
from bkctl.storage.base import NotFoundError, Storage, read_many
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.repository.catalog.entries.summary import BackupSummary

_KIND = "adopted"
_MAX_RECORD_BYTES = 1 << 10


class Adoptions:
    """What the authenticated `backups` of a repository, and the `recorded` entries, have adopted.

    Adoption `is_required` once there is an authenticated backup.
    """

    def __init__(self, backups: Sequence[BackupSummary], recorded: Iterable[str] = ()) -> None:
        own = [each.facts for each in backups if each.facts.trust is Trust.AUTHENTICATED]
        self.is_required = bool(own)
        self.entries = frozenset(recorded).union(*{each.adopted for each in own})
        # The lists of 0.24 have no subjects.
        self._subjects = {each for each in self.entries if _stem(each)}
        self._subjects |= {e.subject for e in backups if e.facts.adoption_id in self.entries}
        self._subjects |= {backup_subject(e.base, e.base_sha256) for e in own if e.base_sha256}
        self._names = set(map(_stem, self._subjects))

    @property
    def ids(self) -> set[str]:
        """The entries without the subjects."""
        return {each for each in self.entries if not _stem(each)}

    def objection(
        self, name: str, meta_sha256: bytes, own_id: str, *, is_plaintext: bool = False
    ) -> Notice | None:
        """Return what the key has against the backup without an HMAC that has this adoption ID."""
        if own_id in self.entries:
            return None
        subject = backup_subject(name, meta_sha256)
        # A report that was lost, or that has been put back, is no sign of other data.
        bare = id_without_report(meta_sha256)
        is_same = subject in self._subjects and (bare == own_id or bare in self.entries)
        if _stem(subject) in self._names and not is_same:
            return Notice(Kind.CHANGED_SINCE_ADOPTION, {"backup": name})
        kind = Kind.PLANTED_PLAINTEXT if is_plaintext else Kind.NOT_ADOPTED
        return Notice(kind, {"backup": name}) if self.is_required else None

    def marked(self, backup: BackupSummary) -> BackupSummary:
        """Return `backup` with the flags that keep it from being chosen, if it is not adopted."""
        facts = backup.facts
        found = facts.adoption_id and self.objection(backup.name, facts.sha256, facts.adoption_id)
        if not found:
            return backup
        is_forged = found.kind is Kind.CHANGED_SINCE_ADOPTION
        return replace(backup, is_unadopted=True, is_forged=is_forged, remark=str(found))


def _stem(entry: str) -> str:
    """Return the part of a subject that depends only on the backup's name, or "" for an ID."""
    return entry.rpartition("-")[0]


def _recorded_subjects(storage: Storage) -> list[str]:
    with suppress(NotFoundError):
        names = (
            info.name.partition("/")[2].rpartition(".") for info in storage.list(CHECKS_FOLDER)
        )
        return [subject for subject, _, kind in names if kind == _KIND]
    return []


def read_adoptions(storage: Storage, backups: Sequence[BackupSummary]) -> Iterator[str]:
    """Yield the entries of the sealed records about those `backups` that no report has adopted."""
    adopted = {"", *Adoptions(backups).entries}
    wanted = {_stem(each.subject) for each in backups if each.facts.adoption_id not in adopted}
    subjects = [e for e in (_recorded_subjects(storage) if wanted else ()) if _stem(e) in wanted]
    records = CheckRecords(storage)
    ids = read_many(lambda each: records.read(each, _KIND, str, is_sealed=True), subjects)
    for subject, own_id in zip(subjects, ids, strict=True):
        yield from (subject, own_id) if own_id else ()


def adopt(storage: Storage, subject: str, own_id: str) -> None:
    """Record that a backup is adopted. `storage` must have the key."""
    CheckRecords(storage).write(subject, _KIND, own_id, is_sealed=True)


def record_adoptions(storage: Storage, adopted: Collection[BackupSummary]) -> None:
    """Give each of the `adopted` backups a record, if it has none. `storage` must have the key."""
    present = set(_recorded_subjects(storage) if adopted else ())
    for each in adopted:
        if each.subject not in present:
            adopt(storage, each.subject, each.facts.adoption_id)


def copy_adoptions(source: Storage, target: Storage, backups: Iterable[BackupSummary]) -> None:
    """Copy the records about `backups` that `target` lacks, which needs no key."""
    names = {_stem(e.subject) for e in backups if e.facts.trust is Trust.UNAUTHENTICATED}
    subjects = {e for e in (_recorded_subjects(source) if names else ()) if _stem(e) in names}
    for subject in subjects.difference(_recorded_subjects(target) if subjects else ()):
        name = f"{CHECKS_FOLDER}/{subject}.{_KIND}"
        with suppress(NotFoundError):  # A prune of the source has just deleted it.
            target.write(name, source.read(name, _MAX_RECORD_BYTES))


def unauthenticated_in(chain: Iterable[BackupSummary]) -> list[str]:
    """Return the names of a chain's backups that have no HMAC, or were merged from such a one."""
    return [
        each.name
        for each in chain
        if each.facts.adoption_id or each.facts.has_unauthenticated_source
    ]


def describe_unauthenticated(names: Iterable[str]) -> str:
    """Return the line of a summary whose result rests on the backups `names`."""
    first, *others = names
    more = f" and {len(others):,} more" if others else ""
    return f"not authenticated: data of backup {first}{more} was stored without an HMAC"
