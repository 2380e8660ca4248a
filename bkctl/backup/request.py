"""Define the options of a backup, as the user specified them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec import field

from bkctl.errors import UsageError
from bkctl.repository.backupmeta.names import check_new_name
from bkctl.repository.locking.lock import RepositoryLock
from bkctl.source.model.request import SourceRequest, WindowReader
from bkctl.sst.write.writer import SstFormat
from bkctl.storage.url import StorageSpec
from bkctl.tidb.table_filter import TableFilter
from bkctl.verdict.decision import Verdict

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class BackupRequest(SourceRequest, frozen=True, kw_only=True):
    """The source, destination and options of a backup; sizes are in bytes.

    Keys:

    - `tables`: limits the backup to the matching TiDB tables, their schemas and mysql.tidb.
    - `read_window`: returns the key range to back up, if it is specified by table names.

    Output:

    - `name`: None to name the backup after its end timestamp and kind.
    - `cipher`: encrypts the files.
    - `verdict`: the run's verdict, which can overrule the refusal of a new key.
    - `asks_for_plaintext`: the user has turned encryption off, and has not merely omitted the key.
    - `schemas`: whether to write table schemas for br. None writes them if there are any, and
      True requires them.
    - `rate_limit`: limits writes to the storage, in bytes per second across all workers.
    - `wait_lock`: the seconds to wait for another process to release the repository lock.
    - `turn`: a cluster ID and store ID, with their repository lock, if the caller holds it already.
    - `confirm_share`: the part of the chain that is compared with TiKV's checksums however long
      it takes, or None for the default. With 0, no backup is compared.

    Resuming:

    - `resume`: resume the incomplete backup `name`.
    - `resume_newest`: resume with that backup's original end timestamp. Without a name, resume
      the most recently started backup of the same data, if any.
    - `compared`: further options, by name, that must match those of the interrupted backup.
    - `arguments`: with `--part`, the command-line arguments to record for a repeated run.

    Incremental backups:

    - `incremental`: start where the newest backup of the same data in the storage ends. A full
      backup is taken if there is none, or if the chain's full backup is `full_every` seconds
      old.
    - `read_all`: also read the key ranges that cannot have changed.
    - `start_is_time`: the start was specified as a time, so it may move to the end of a backup.
    - `start_by_clock`: that time is relative, and so is approximate.
    """

    storage: StorageSpec
    tables: TableFilter | None = None
    read_window: WindowReader | None = None
    name: str | None = None
    sst: SstFormat = field(default_factory=SstFormat)
    cipher: Cipher | None = None
    asks_for_plaintext: bool = False
    verdict: Verdict | None = None
    schemas: bool | None = None
    rate_limit: int | None = None
    wait_lock: float = 0.0
    turn: tuple[tuple[int, int], RepositoryLock] | None = None
    confirm_share: float | None = None
    resume: bool = False
    resume_newest: bool = False
    compared: Mapping[str, object] = {}
    arguments: tuple[str, ...] = ()
    incremental: bool = False
    full_every: int | None = None
    read_all: bool = False
    start_is_time: bool = False
    start_by_clock: bool = False

    def __post_init__(self) -> None:
        if self.name is not None:
            check_new_name(self.name)
        if self.incremental and self.scope.start_ts:
            raise UsageError("--incremental cannot be used with --start-ts; remove one of them")
        if self.tables is not None and self.scope.is_raw:
            raise UsageError(
                "--filter cannot be used with --raw, because RawKV data has no tables; remove one "
                "of them"
            )

    @property
    def confirms(self) -> bool:
        """Whether TiKV is asked to confirm the backup. Its RawKV checksum has no timestamp."""
        return self.cluster is not None and not self.scope.is_raw and self.confirm_share != 0

    @property
    def is_plaintext_by_default(self) -> bool:
        """Whether the backup stores plaintext only because the user has not chosen a method."""
        return not (self.cipher or self.asks_for_plaintext or self.storage.scheme == "noop")

    @property
    def filter_rules(self) -> tuple[str, ...]:
        """The `--filter` rules as the backup records them; empty without a filter."""
        return () if self.tables is None else self.tables.recorded


def check_salvage(request: BackupRequest, *, is_part: bool) -> None:
    """Raise UsageError if `--skip-damaged` is combined with an option that it does not support."""
    if not request.skips_damaged:
        return
    scope = request.scope
    for conflicting_option, is_asked in (
        ("an incremental backup, which must contain every change", scope.kind == "incr"),
        ("an incremental backup, which must contain every change", request.incremental),
        ("--part", is_part),
    ):
        if is_asked:
            raise UsageError(
                f"--skip-damaged cannot be used with {conflicting_option}; take a plain full "
                "backup, or remove --skip-damaged"
            )
