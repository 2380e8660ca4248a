"""Define the errors that users can see, with their exit codes and TiKV error kinds.

An error message is one line that names the operation, the object, the cause and the remedy. The
class determines the exit code. `kind` is the category shown in reports, and follows TiKV's backup
responses: key_is_locked, not_leader, region_not_found, epoch_not_match, server_is_busy, corruption,
storage, low_space or other.
"""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING, ClassVar, NamedTuple, Self

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


BACKUP_ARGUMENT = "[NAME]"
"""In the values of an `Advice`, the backup to read instead of that of `latest` or --at."""


class Advice(NamedTuple):
    """A command for the user to run, which gets its own line: "`purpose`, run: ...".

    It is the running command, or the other `command`, with those options that the user has typed
    and that it accepts. `values` changes them, by parameter name: a list is added to the typed
    values, a tuple replaces them, and None removes the option.
    """

    purpose: str
    values: Mapping[str, object]
    command: str | None = None
    destroys: str = ""
    """The live data that it removes or overwrites, as a noun phrase. Such a command comes last."""


class BkctlError(Exception):
    """Base class of user-facing errors. `str(error)` is the complete one-line message.

    That is the `problem`, and then any `remedy`. Without one, the command line adds a general one.
    """

    exit_code: ClassVar[int] = 1
    kind: ClassVar[str] = "other"
    raw_key: bytes | None = None
    """The user key that the error concerns, if it affects only the records of one key."""
    advice: tuple[Advice, ...] = ()
    """The commands that get further. An error that is raised `from` this one inherits them."""
    steps: tuple[str, ...] = ()
    """A line with the complete command for each `advice`, once the error has left the command."""

    def __init__(self, problem: str = "", *, remedy: str = "") -> None:
        separator = ". " if remedy[:1].isupper() else "; "
        super().__init__(f"{problem}{separator}{remedy}" if remedy else problem)
        self.problem, self.remedy = problem, remedy

    def advising(self, *advice: Advice) -> Self:
        """Add `advice`, and return this error."""
        self.advice += advice
        return self


def problem_of(error: BaseException) -> str:
    """Return the message of any exception without a remedy."""
    return error.problem if isinstance(error, BkctlError) else str(error)


def seen_from(error: BaseException, *places: object) -> str:
    """Return the message of `error` for a line that has already named its `places`."""
    message = str(error)
    for place in places:
        message = message.removeprefix(f"{place}: ")
    return message


class UsageError(BkctlError):
    """An option is invalid or an input is unreadable, and no work was started."""

    exit_code = 2


class NoSuchTableError(UsageError):
    """The source has no table or partition that the user has selected."""


class NoSuchAccountError(UsageError):
    """The source has no account that the user has selected."""


class MissingInputError(UsageError):
    """A backup, directory or option is missing."""

    name = ""
    """The word that the user has typed for it, or the option."""

    def named(self, name: object) -> Self:
        """Set `name`, and return this error."""
        self.name = str(name)
        return self


class GcPassedError(UsageError):
    """GC may have removed versions that a read at the end timestamp needs."""

    safe_point: int | None = None
    """The GC safe point, if a read that starts there is possible."""


def missing_library(feature: str, *requirements: str) -> UsageError:
    """Return a UsageError saying that `feature` needs an optional library that is not installed.

    The message includes the pip command that installs `requirements` into bkctl's Python
    environment.
    """
    command = shlex.join([sys.executable, "-m", "pip", "install", *requirements])
    return UsageError(f"{feature} requires a library that is not installed. Run: {command}")


class RegionMapError(UsageError):
    """The Region map (the list of Regions and their key ranges) is invalid or cannot be used.

    The message names the file, the Region and the field.
    """


class RegionBoundsError(RegionMapError):
    """A Region's keys are invalid. The code that finds this does not know the map's file."""


class SourceError(UsageError):
    """The directory to read is not a TiKV store, or standard RocksDB cannot read it."""


class MissingStoreError(SourceError, MissingInputError):
    """A store's directory does not exist."""


class UnsupportedStoreError(UsageError):
    """An intact store cannot be read with these settings, so there is nothing to salvage."""


class StoreGroupsError(UsageError):
    """The stores cannot be read together, but each of two groups of them can."""

    paths: tuple[tuple[Path, ...], ...] = ()
    """The directories of each group's stores."""


class DamagedStoreError(SourceError):
    """A store cannot be opened, because one of the files that describe it is missing or invalid."""


class AccessError(UsageError):
    """The user may not read a file of a store.

    It says nothing about the data, so it is not a SourceError, which salvaging records as damage.
    """


class CorruptionError(BkctlError):
    """Stored data is corrupt: a checksum, length or key order is wrong, or data is missing."""

    kind = "corruption"


class MissingValueError(CorruptionError):
    """A write record has no value in the default CF, as is normal while TiKV destroys a range."""


class DamagedBackupError(CorruptionError):
    """A backup that had to be read is corrupt."""

    exit_code = 5


class WrongBackupError(BkctlError):
    """A check has recorded that a backup has wrong data, so it was not used."""

    exit_code = 5


class NoBaseError(BkctlError):
    """An incremental backup is impossible for some keys, so they need a full backup.

    This happens if the store has an older version of a key than the earlier backups have, or if
    those backups are unreadable. bkctl handles this error internally, so users never see it.
    """

    kind = "no_base"


class CorruptBaseError(NoBaseError):
    """Some keys need a full backup, because a file of the earlier backups is corrupt."""

    kind = "corrupt_base"


class UnavailableBaseError(NoBaseError):
    """Some keys need a full backup, because the storage withholds a file of the earlier backups."""

    kind = "unavailable_base"


def unreadable_base(error: BkctlError) -> NoBaseError:
    """Return the error for a base backup whose reading failed with `error`."""
    kind = CorruptBaseError if error.kind == CorruptionError.kind else UnavailableBaseError
    return kind(f"the base backup cannot be read: {error}")


class KeyIsLockedError(BkctlError):
    """The key range contains a transaction lock at or before the backup timestamp."""

    exit_code = 4
    kind = "key_is_locked"


class StorageError(BkctlError):
    """File I/O failed in the backup storage, the output location or a temporary directory."""

    kind = "storage"


class ReadError(StorageError):
    """A file or directory could not be read, although the read was retried.

    It may exist, be permitted and be intact, so nothing may be concluded from this error.
    `tests/static/continuations.toml` lists the places that continue after it.
    """


class StoreReadError(ReadError):
    """A file of a store could not be read. Another replica may have its data."""

    exit_code = 2


class UnknownFormatError(ReadError):
    """A backup has a newer format, or a layout that this release does not know."""

    exit_code = 2
    kind = "other"
    cluster_id = start_ts = end_ts = 0
    """What the header of its metadata says, where that is known."""


class OutageError(ReadError):
    """A storage service has failed a request for as long as requests are retried."""


class ShortageError(BkctlError):
    """This host ran out of a resource: file descriptors, memory, threads or temporary space.

    It says nothing about the data that was being read. It is therefore neither a SourceError nor a
    StorageError, which code that salvages data may record as damage.
    """


class OpenFileLimitError(ShortageError):
    """A store has more files than the hard limit lets a process open, and no work was started."""

    exit_code = 2


class TempSpaceError(ShortageError):
    """Temporary files do not fit in their directory, or cannot be created there."""

    kind = "storage"


class LowSpaceError(ShortageError):
    """A store snapshot was abandoned, so that a running TiKV does not run out of disk space.

    The snapshot had kept files open that TiKV has deleted.
    """

    kind = "low_space"


class RangesFailedError(BkctlError):
    """Some key ranges could not be backed up, so the backup was not published.

    The finished ranges are kept, so that the backup can be resumed.
    """

    exit_code = 3


class RepositoryLockedError(BkctlError):
    """Another bkctl process, which the message names, holds the backup repository's lock."""

    exit_code = 6
    lock = ""
    """The name of the lock's object, if it is known."""
    store: tuple[int, int] | None = None
    """The cluster ID and the store ID whose lock a backup has asked for."""


class WorkerDiedError(BkctlError):
    """A worker process exited without a result (it was killed, ran out of memory or crashed)."""


class ReaderLostError(WorkerDiedError):
    """A process that opened a store or held its snapshot is gone, or its host is."""


class ClusterError(BkctlError):
    """PD or TiKV in a running cluster timed out, or rejected a request."""


class CancelledError(BkctlError):
    """A signal stopped the command.

    `signum` is the signal's number (1, 2 or 15), and the exit code is 128 + `signum`.
    """

    def __init__(self, signum: int, outcome: str = "no backup was published") -> None:
        super().__init__(f"interrupted; {outcome}")
        self.signum = signum


KINDS: frozenset[str] = frozenset(
    {
        "key_is_locked",
        "not_leader",
        "region_not_found",
        "epoch_not_match",
        "server_is_busy",
        "corruption",
        "storage",
        "low_space",
        "other",
    }
)
