"""List the kinds of facts that bkctl can know about data, each with its level and its sentence.

A sentence's fields are the values of a notice. Besides Python's own formats, `{name:private}` is
user data, and `{name:ts}` is a timestamp.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto
from typing import NamedTuple

from bkctl.errors import (
    BkctlError,
    DamagedBackupError,
    RangesFailedError,
    UnknownFormatError,
    UsageError,
    WrongBackupError,
)


class Level(Enum):
    """How much a fact says against the keys that it concerns."""

    ROUTINE = auto()
    """Nothing: a normal event, which is information."""
    WARNING = auto()
    """Nothing, but a person should look at it."""
    NO_QUORUM = auto()
    """The keys were read without a Raft quorum."""
    LEFT_OUT = auto()
    """The result lacks these keys or may be outdated, and says so. What it has is right."""
    SUSPECTED = auto()
    """The data may be wrong. Only a command that overwrites live data refuses it."""
    WRONG = auto()
    """The data is proven wrong or lost. Only `get` and `scan` show it without an option."""
    FORGED = auto()
    """Somebody without the key may have written the data. Every command refuses it."""
    UNREADABLE = auto()
    """This release or key cannot read the data, which says nothing against it."""


class Overrule(StrEnum):
    """A kind of refusal, by its name in `--overrule`."""

    FINDINGS = "findings"
    CHANGEFEED = "changefeed"
    LOG_TASK = "log-task"
    INGEST_BUG = "ingest-bug"
    DOWNGRADE = "downgrade"
    CHECK_CONSTRAINTS = "check-constraints"
    LOST_KEY = "lost-key"


class Flag(StrEnum):
    """An option without a value that lifts refusals, by the name of its parameter."""

    ALLOW_GAPS = "allow_gaps"
    SKIP_DAMAGED = "skip_damaged"


type WayOut = Overrule | Flag


class Rule(NamedTuple):
    """What a kind of fact means.

    `event` is its stable name in logs. If the fact stops a command, `error` gives the exit code,
    and `way_out` is the option with which the command delivers what is readable.
    """

    level: Level
    event: str
    sentence: str
    way_out: WayOut = Overrule.FINDINGS
    error: type[BkctlError] = UsageError


class Kind(Enum):
    """A kind of fact."""

    value: Rule

    ROUTINE = Rule(Level.ROUTINE, "notice", "{text}")

    # What checks have found in a backup.
    WRONG_DATA = Rule(
        Level.WRONG,
        "wrong_data",
        "an earlier check found wrong data in backup {backup}: {finding:private}. {alternative}",
        error=WrongBackupError,
    )
    UNDECIDED_DIFFERENCE = Rule(
        Level.SUSPECTED,
        "wrong_data",
        "an earlier check found that there may be wrong data in backup {backup}: "
        "{finding:private}. {alternative}",
        error=WrongBackupError,
    )
    CHAIN_DIFFERED = Rule(
        Level.SUSPECTED,
        "wrong_data",
        "backup {backup} may have wrong data: the later backup {later} has found that their chain "
        "differed from TiKV, and no import explains that. {alternative}",
        error=WrongBackupError,
    )
    UNREADABLE_FINDINGS = Rule(
        Level.SUSPECTED,
        "wrong_data",
        "backup {backup} may have findings that cannot be read. {alternative}",
        error=WrongBackupError,
    )

    # What a backup says about itself.
    NO_QUORUM = Rule(
        Level.NO_QUORUM,
        "minority",
        "backup {backup} read some of these keys without a Raft quorum (a majority of voters), so "
        "acknowledged writes may be missing; back up the cluster's other stores too if you have "
        "them",
    )
    SLOW_CLOCK = Rule(
        Level.LEFT_OUT, "scope", "backup {backup} was taken with this warning: {note}"
    )
    NO_BASE = Rule(Level.LEFT_OUT, "incomplete", "backup {backup} cannot be restored: {why}")
    MISSING_WRITES = Rule(
        Level.LEFT_OUT, "incomplete", "{missing}; use another backup if you have one"
    )

    # Tables that br or IMPORT INTO was loading.
    UNFINISHED_LOAD = Rule(
        Level.SUSPECTED,
        "note",
        "table {table:private}: {loader} had not finished loading it, so it may lack rows",
    )
    UNKNOWN_IMPORTS = Rule(
        Level.WARNING,
        "note",
        "cannot read mysql.tidb_import_jobs, so it is unknown whether IMPORT INTO was still "
        "loading a table",
    )

    # Authentication.
    NOT_ADOPTED = Rule(
        Level.SUSPECTED,
        "not_adopted",
        "backup {backup} has no HMAC and is not adopted, so anybody may have written it; if you "
        "trust it, verify it with --adopt",
        error=WrongBackupError,
    )
    PLANTED_PLAINTEXT = Rule(
        Level.FORGED,
        "not_adopted",
        "backup {backup} is refused: it is neither encrypted nor adopted, so anybody may have "
        "written it; if you trust it, read it without the key",
        error=DamagedBackupError,
    )
    CHANGED_SINCE_ADOPTION = Rule(
        Level.FORGED,
        "not_adopted",
        "backup {backup} is refused: it has no HMAC, and has changed since it was adopted; use "
        "another copy, or rename it if it is a new backup",
        error=DamagedBackupError,
    )
    LOST_REPORT = Rule(
        Level.LEFT_OUT,
        "incomplete",
        "backup {backup}: backupmeta.report is missing or corrupt, so the sealed copy of its main "
        "fields is used, and the warnings of its run are unknown",
    )

    # The choice of a backup.
    SKIPPED_CORRUPT = Rule(
        Level.LEFT_OUT,
        "damaged_backup",
        "backup {backup} is corrupt and was skipped; run bkctl list for details",
    )
    SKIPPED_UNADOPTED = Rule(
        Level.LEFT_OUT, "damaged_backup", "backup {backup} may be newer, but was skipped: {reason}"
    )
    SKIPPED_ENCRYPTED = Rule(
        Level.LEFT_OUT, "scope", "backup {backup} was skipped and may be newer: it is {reason}"
    )
    SKIPPED_UNREADABLE = Rule(
        Level.LEFT_OUT, "scope", "backup {backup} cannot be read and was skipped: {reason}"
    )
    SKIPPED_CLONE = Rule(
        Level.LEFT_OUT,
        "scope",
        "using backup {chosen}. Backup {backup} is of another cluster that has recently been "
        "backed up here, such as a clone or a successor; specify the backup that you mean by "
        "name, or delete the other cluster's backups",
    )
    UNKNOWN_DROPS = Rule(
        Level.LEFT_OUT,
        "scope",
        "--before-drop: selected tables exist after the selected time, and statements after "
        "{ts:ts} are not known. If one of those has dropped or truncated them, this data is from "
        "before an earlier statement; add the --pd of their cluster to check",
    )
    COPY_LACKS_FINDINGS = Rule(
        Level.LEFT_OUT,
        "scope",
        "backup {backup} may have findings that cannot be read, so its copy lacks them; copy it "
        "again when they are readable",
    )

    # Formats.
    UNKNOWN_FORMAT = Rule(
        Level.UNREADABLE,
        "unknown_format",
        "backup {backup} cannot be read: {reason}",
        error=UnknownFormatError,
    )

    # Log backups, and their comparison with a later backup.
    LOG_GAP = Rule(Level.WRONG, "gaps", "{reason}", Flag.ALLOW_GAPS)
    LOG_UNOBSERVED = Rule(Level.SUSPECTED, "gaps", "{reason}", Flag.ALLOW_GAPS)
    LOG_SIGN = Rule(
        Level.SUSPECTED,
        "incomplete",
        "{sign}. If no file was deleted, take a backup now; bkctl checks the log against it once "
        "the log has reached its time",
        Flag.ALLOW_GAPS,
    )
    LOG_INCOMPLETE = Rule(Level.LEFT_OUT, "incomplete", "{reason}")

    # Histories and undo.
    STORES_WITHOUT_QUORUM = Rule(
        Level.NO_QUORUM,
        "note",
        "some Regions have no Raft quorum (a majority of voters), so acknowledged writes may be "
        "missing; add the other stores if you have them",
    )
    NO_SAFE_POINT = Rule(
        Level.SUSPECTED,
        "note",
        "the stores record no GC safe point and lack some Regions, so it is unknown whether GC "
        "has removed changes; add the other stores, --gc-safe-point or --pd",
    )
    NO_RECOVERY_POINT = Rule(
        Level.SUSPECTED,
        "note",
        "backup {backup} ({ts:ts}) may lack writes of any age; select another backup with "
        "--start-ts or --end-ts",
    )
    UNKNOWN_DDL = Rule(
        Level.SUSPECTED,
        "note",
        "some of TiDB's schemas cannot be read, so the undo may use outdated table definitions",
    )
    CHANGES_UNSEEN = Rule(
        Level.LEFT_OUT, "gaps", "table {table:private}: {problem}, because {reason:private}"
    )
    CHANGES_UNREADABLE = Rule(Level.LEFT_OUT, "lost", "changes may be missing or wrong in {keys}")

    # Exports.
    NOT_IN_BACKUP = Rule(Level.WRONG, "gaps", "{what} in backup {backup}", Flag.ALLOW_GAPS)
    NOT_IN_STORES = Rule(
        Level.WRONG,
        "gaps",
        "{what} are not in the specified stores: {reason}",
        Flag.ALLOW_GAPS,
        RangesFailedError,
    )

    # Accounts.
    ACCOUNT_INEXACT = Rule(Level.LEFT_OUT, "account", "{what}: {problem}")

    def __reduce_ex__(self, protocol: object) -> tuple[object, ...]:
        return getattr, (Kind, self.name)
