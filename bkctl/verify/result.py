"""Define the result of verifying one backup."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import asdict, replace

from bkctl.errors import BkctlError, UnknownFormatError
from bkctl.keys import NO_KEYS, KeySet
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.repository.backupmeta.encrypted_meta import EncryptedMetaError
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.checks import OpenFinding
from bkctl.repository.catalog.log_backup import LogRange
from bkctl.repository.catalog.log_comparisons import Extent
from bkctl.source.model.replica_check import ReplicaCheck
from bkctl.verify.against.difference_counts import Differences
from bkctl.verify.against.replay_report import LogComparison
from bkctl.verify.files.file import Finding
from bkctl.verify.level import Level
from bkctl.verify.rows.report import RowReport


class PartRead(Struct, frozen=True):
    """Records that only a subset of a backup's files was verified.

    `part` describes the subset, such as `2/7`, and `files` counts the files that were read.
    For a backup, `names` are these files.
    """

    part: str
    files: int
    names: frozenset[str] = frozenset()


class Verification(Struct, frozen=True):
    """The result of verifying one backup.

    - `checked_bytes`: the stored bytes that were read.
    - `damages`: the corruption found.
    - `errors`: messages about checks that could not be completed.
    - `differences`: the keys that differ from a store; None if no store was compared.
    - `holes`: messages about key ranges for which the backup chain is broken.
    - `uncovered`: the keys that the backup chain never covered.
    - `part_read`: set if only a subset of the files was read.
    - `notices`: informational messages.
    - `not_checked`: warnings about the parts of the requested check that have no answer.
    - `lacks_log_key`: the records of a log were not searched for signs of lost files.
    - `has_overruled_sign`: a log shows such a sign, but `--allow-gaps` has kept it from `damages`.
    - `damaged_keys`: the key ranges of the corrupt or missing SST files.
    - `damaged_tables`: the TiDB tables in those ranges, which the caller looks up.
    - `lost`, `uncertain`: the key ranges that make the backup partial.
    - `rows`: the check of rows against indexes, if it was made.
    - `replicas`: the comparison of the stores with one another, if there are several.
    - `log_comparisons`: the comparisons of a log with later backups or with stores.
    - `not_compared`: why such comparisons were skipped or cut short.
    - `extent`: how much of them was made; None if none was asked for.
    - `due`: the end timestamps of the backups that the log was to be compared with, now or earlier.
      Each maps to whether that is done.
    - `log_range`: the times that a br log backup covers.
    - `read_on`: where the files were read, if hosts were available for that.
    - `corrupt`: the findings to record, which are the `damages` in the backup's own files.
    - `is_removed`: the backup was deleted before its verification ended.
    - `is_unreadable`: the backup was not verified, because it needs its key or a newer bkctl.
    - `denial`: the error about the first of the backup's files that the storage refuses, or "".
    - `adoption_id`: with --adopt, the ID under which the backup is adopted if it is valid.
    - `unusable_bases`: the base backups that `damages` names.
    """

    name: str
    level: Level
    files: int
    checked_bytes: int
    damages: tuple[Finding, ...]
    errors: tuple[str, ...]
    seconds: float
    differences: Differences | None = None
    holes: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    part_read: PartRead | None = None
    notices: tuple[str, ...] = ()
    damaged_keys: KeySet = NO_KEYS
    damaged_tables: tuple[str, ...] = ()
    log_range: LogRange | None = None
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()
    rows: RowReport | None = None
    replicas: ReplicaCheck | None = None
    log_comparisons: tuple[LogComparison, ...] = ()
    not_compared: tuple[str, ...] = ()
    extent: Extent | None = None
    read_on: ReadPlace | None = None
    corrupt: tuple[OpenFinding, ...] = ()
    is_removed: bool = False
    is_unreadable: bool = False
    denial: str = ""
    adoption_id: str = ""
    unusable_bases: frozenset[str] = frozenset()
    not_checked: tuple[str, ...] = ()
    lacks_log_key: bool = False
    has_overruled_sign: bool = False
    due: dict[int, bool] = {}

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
        if any(each.findings for each in self.log_comparisons):
            return "differs"
        if self.rows is not None and self.rows.findings:
            return "inconsistent"
        return "failed" if self.errors else "ok"

    def with_bases(self, bases: Sequence[Verification]) -> Verification:
        """Return a copy of this result that also reports corrupt or unverified base backups.

        `bases` are the results of verifying those backups.
        """
        damages, errors = list(self.damages), list(self.errors)
        for base in bases:
            if base.corrupt and base.name not in self.unusable_bases:
                damages.append(unusable_base(base.name, base.corrupt[0].message))
            elif base.errors or base.is_removed:
                errors.append(f"its base backup {base.name} could not be verified")
        return replace(self, damages=tuple(damages), errors=tuple(errors))

    def to_json_dict(self) -> dict[str, object]:
        """Return the JSON object of `verify --json`; keys are raw user keys in hexadecimal."""
        document: dict[str, object] = {
            "name": self.name,
            "level": self.level.value,
            "status": self.status,
            "files": self.files,
            "checked_bytes": self.checked_bytes,
            "damages": [asdict(each) for each in self.damages],
            "seconds": self.seconds,
        }
        if self.log_range is not None:
            document |= {"start_ts": self.log_range.start_ts, "end_ts": self.log_range.end_ts}
        if self.damaged_tables:
            document["damaged_tables"] = list(self.damaged_tables)
        if self.part_read is not None:
            document["subset"] = {"part": self.part_read.part, "files": self.part_read.files}
        if self.notices:
            document["notices"] = list(self.notices)
        if self.not_checked:
            document["not_checked"] = list(self.not_checked)
        if self.not_compared:
            document["not_compared"] = list(self.not_compared)
        if self.holes:
            document["holes"] = list(self.holes)
        if self.uncovered:
            document["uncovered"] = [
                {"start_key": keys.start_key.hex().upper(), "end_key": keys.end_key.hex().upper()}
                for keys in self.uncovered.ranges
            ]
        if self.errors:
            document["errors"] = list(self.errors)
        if self.differences is not None:
            document["differences"] = self.differences.to_json_dict()
        return document


def unusable_base(name: str, why: str) -> Finding:
    """Return the damage of a backup whose base backup `name` is corrupt."""
    return Finding(META_NAME, None, f"its base backup {name} is not usable: {why}")


def failed_verification(name: str, level: Level, error: BkctlError) -> Verification:
    """Return the result for a backup whose verification failed with `error`."""
    is_unreadable = isinstance(error, UnknownFormatError | EncryptedMetaError)
    return Verification(name, level, 0, 0, (), (str(error),), 0.0, is_unreadable=is_unreadable)


def removed_verification(name: str, level: Level) -> Verification:
    """Return the result for a backup that was deleted while it was being verified."""
    return Verification(name, level, 0, 0, (), (), 0.0, is_removed=True)
