"""Apply `--log` for the commands that read a backup chain."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.verdict import knowledge
from bkctl.errors import CorruptionError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.commands.options.stored.log_backup import LogOptions
    from bkctl.pitr.replay.backup import ReplayedBackup, ReplayRequest
    from bkctl.security import Tls


@contextmanager
def replayed(
    options: LogOptions,
    request: ReplayRequest,
    *,
    skips_damaged: bool,
    pd: str | None = None,
    tls: Tls | None = None,
    progress: str = "none",
) -> Iterator[ReplayedBackup]:
    """Apply a log backup to its base backup, and yield the result as a temporary backup.

    The result has the requested keys at the requested time, as far as the command's verdict admits
    their gaps. The cluster at `pd` is used to detect gaps, if it wrote the log. `skips_damaged` is
    the value of --skip-damaged.
    """
    from bkctl.commands.runtime.log_wait import wait_for_log
    from bkctl.maintain.fetch.progress import FetchProgress
    from bkctl.pitr.log.damage import LogSalvage
    from bkctl.pitr.replay.backup import replaying
    from bkctl.pitr.replay.evidence.witnesses import running_cluster
    from bkctl.repository.read.lost_keys import advising_skip_damaged
    from bkctl.ui.progress.transfer import TransferLine

    def show(step: str, files: int, total_files: int, size: int, total_size: int) -> None:
        line.show(FetchProgress(files, total_files, size, total_size, step))

    def preview(backup: ReplayedBackup) -> None:
        assert check is not None
        try:
            check(backup)
        except CorruptionError:
            if not skips_damaged:  # Otherwise the command salvages the result, and checks that.
                raise

    if request.backup.at is not None:
        wait_for_log(options, int(request.backup.at), "at", pd, tls)
    started_at, check = time.monotonic(), request.preview
    hidden = frozenset() if (moment := knowledge().moment) is None else moment.hidden
    request = replace(request, show=show, preview=preview if check else None, hidden=hidden)
    with ExitStack() as stack:
        # The log's connections are closed before the command forks its workers.
        with (
            closing(TransferLine(progress)) as line,
            options.open(request.backup.cipher) as log_backup,
            running_cluster(pd, tls, log_backup) as cluster,
            advising_skip_damaged(is_set=skips_damaged),
        ):
            salvage = LogSalvage()
            view = log_backup.salvaging(salvage) if skips_damaged else log_backup
            replay = stack.enter_context(replaying(request, view, cluster))
        for message in salvage.warnings:
            log.warning("note", message)
        warn_of_skipped(replay.warnings)
        knowledge().cross_check = lambda: replay.cross_check
        yield replace(replay, seconds=time.monotonic() - started_at)
