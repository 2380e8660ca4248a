"""Define the result of verifying one backup or log.

A check says what it has found in one of four lists, which differ only in their consequence:

    list           meaning                                       status     exit code
    damages        the backup is proven corrupt or unusable      damaged    5
    errors         a check could not finish, so nothing passed   failed     1 (2 if unreadable)
    not_checked    a part of the request has no answer           ok         0, with a warning
    notes          information                                   ok         0

Comparisons and the check of rows have reports of their own, whose findings also give exit code 5.
Exit code 8 does not come from a result, but from the notices that a check gives to the verdict.
`bkctl.ui.reports.verifications` prints a result, and `records` saves it in the repository.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, UnknownFormatError
from bkctl.keys import NO_KEYS, KeySet
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.checks import OpenFinding
from bkctl.repository.catalog.logs.log_backup import LogRange
from bkctl.repository.catalog.logs.log_comparisons import Extent
from bkctl.source.model.replica_check import ReplicaCheck
from bkctl.verify.against.difference_counts import Differences
from bkctl.verify.against.replay_report import LogComparison
from bkctl.verify.files.file import Finding
from bkctl.verify.level import Level
from bkctl.verify.rows.report import RowReport


class CheckError(Struct, frozen=True):
    """Why a check could not finish.

    - `is_denied`: the storage refuses one of the backup's files, which the repository records.
    - `is_unreadable`: the backup needs its key or a newer bkctl, which says nothing against it.
    """

    message: str
    is_denied: bool = False
    is_unreadable: bool = False


class PartRead(Struct, frozen=True):
    """Records that only a subset of a backup's files was verified.

    `part` describes the subset, such as `2/7`, and `files` counts the files that were read.
    For a backup, `names` are these files.
    """

    part: str
    files: int
    names: frozenset[str] = frozenset()


class MissingKeys(Struct, frozen=True):
    """The keys that a backup lacks even if all its files are intact.

    - `holes`: where its chain is broken. Without --allow-gaps, each is also a damage.
    - `uncovered`: the keys that its chain never covered.
    - `lost`, `uncertain`: the keys that make the backup partial.
    """

    holes: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()


class LogResult(Struct, frozen=True):
    """The part of a result that only a br log backup has.

    - `times`: the times that it covers; None if they cannot be read.
    - `lacks_key`: its records were not searched for signs of lost files.
    - `has_overruled_sign`: it shows such a sign, but --allow-gaps has kept that from the damages.
    - `comparisons`: its comparisons with later backups or with stores.
    - `not_compared`: why such comparisons were skipped or cut short.
    - `extent`: how much of them was made; None if none was asked for.
    - `due`: the end timestamps of the backups that it was to be compared with, now or earlier.
      Each maps to whether that is done.
    """

    times: LogRange | None = None
    lacks_key: bool = False
    has_overruled_sign: bool = False
    comparisons: tuple[LogComparison, ...] = ()
    not_compared: tuple[str, ...] = ()
    extent: Extent | None = None
    due: dict[int, bool] = {}


class Verification(Struct, frozen=True):
    """The result of verifying one backup or log."""

    name: str
    level: Level
    files: int = 0
    checked_bytes: int = 0
    seconds: float = 0.0
    part_read: PartRead | None = None
    read_on: ReadPlace | None = None
    """Where the files were read, if hosts were available for that."""
    is_removed: bool = False
    """Whether the backup was deleted before its verification ended."""

    damages: tuple[Finding, ...] = ()
    errors: tuple[CheckError, ...] = ()
    not_checked: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    damaged_keys: KeySet = NO_KEYS
    """The key ranges of the corrupt or missing SST files."""
    missing: MissingKeys = MissingKeys()
    differences: Differences | None = None
    """The comparison with stores, if it was made."""
    replicas: ReplicaCheck | None = None
    """The comparison of these stores with one another, if there are several."""
    rows: RowReport | None = None
    """The check of rows against indexes, if it was made."""
    log: LogResult = LogResult()

    to_record: tuple[OpenFinding, ...] = ()
    """The damages in the backup's own files, in the form in which the repository keeps them."""
    unusable_bases: frozenset[str] = frozenset()
    """The base backups that `damages` already names."""
    adoption_id: str = ""
    """With --adopt, the ID under which the backup is adopted if it is valid."""

    @property
    def status(self) -> str:
        """The outcome: `damaged`, `differs`, `inconsistent`, `failed`, `removed` or `ok`."""
        if self.is_removed:
            return "removed"
        if self.damages:
            return "damaged"
        if self.differences is not None and self.differences.total:
            return "differs"
        if self.replicas is not None and self.replicas.differences:
            return "differs"
        if any(each.findings for each in self.log.comparisons):
            return "differs"
        if self.rows is not None and self.rows.findings:
            return "inconsistent"
        return "failed" if self.errors else "ok"

    def adding(
        self,
        *,
        damages: Iterable[Finding] = (),
        errors: Iterable[str] = (),
        not_checked: Iterable[str] = (),
        notes: Iterable[str] = (),
    ) -> Verification:
        """Return a copy of this result with more entries in its four lists, each only once."""
        return replace(
            self,
            damages=distinct(*self.damages, *damages),
            errors=distinct(*self.errors, *map(CheckError, errors)),
            not_checked=distinct(*self.not_checked, *not_checked),
            notes=distinct(*self.notes, *notes),
        )

    def with_log(self, **changes: object) -> Verification:
        """Return a copy of this result with `changes` to the fields of `log`."""
        return replace(self, log=replace(self.log, **changes))

    def with_bases(self, bases: Sequence[Verification]) -> Verification:
        """Return a copy of this result that also reports its corrupt or unverified `bases`."""
        found = self
        for base in bases:
            if base.to_record and base.name not in self.unusable_bases:
                found = found.adding(damages=[unusable_base(base.name, base.to_record[0].message)])
            elif base.errors or base.is_removed:
                found = found.adding(errors=[f"its base backup {base.name} could not be verified"])
        return found


def distinct[T](*entries: T) -> tuple[T, ...]:
    """Return the `entries` without repetitions, as several checks can find the same."""
    return tuple(dict.fromkeys(entries))


def unusable_base(name: str, why: str) -> Finding:
    """Return the damage of a backup whose base backup `name` is corrupt."""
    return Finding(META_NAME, None, f"its base backup {name} is not usable: {why}")


def failed_verification(name: str, level: Level, error: BkctlError) -> Verification:
    """Return the result for a backup whose verification failed with `error`."""
    is_unreadable = isinstance(error, UnknownFormatError | EncryptedMetaError)
    return Verification(name, level, errors=(CheckError(str(error), is_unreadable=is_unreadable),))


def exit_code(results: Sequence[Verification], *, allows_removed: bool) -> int:
    """Return the exit code of the worst of the `results`."""
    readable = [each for each in results if not any(e.is_unreadable for e in each.errors)]
    states = {each.status for each in readable}
    if states & {"damaged", "inconsistent", "differs"}:
        return 5
    if "failed" in states or ("removed" in states and not allows_removed):
        return 1
    return 2 if len(readable) < len(results) else 0
