"""Apply `--log` for the commands that read a backup chain."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.commands.options.log_backup import LogOptions
    from bkctl.repository.replay.backup import Replay, ReplayRequest
    from bkctl.security import Tls


@contextmanager
def replayed(
    options: LogOptions,
    request: ReplayRequest,
    *,
    allow_gaps: bool,
    advice: str = "",
    pd: str | None = None,
    tls: Tls | None = None,
) -> Iterator[Replay]:
    """Yield the temporary backup that has the requested keys at the requested time.

    If the log lacks some of these keys, warn, or without `allow_gaps` raise UsageError with
    `advice`. If the cluster at `pd` is that of the log, it helps to find such keys.
    """
    from bkctl.repository.replay.backup import replaying
    from bkctl.repository.replay.witnesses import running_cluster

    with ExitStack() as stack:
        # The log's connections are closed before the command forks its workers.
        with options.open() as log_backup, running_cluster(pd, tls, log_backup) as cluster:
            replay = stack.enter_context(replaying(request, log_backup, cluster))
        warn_of_skipped(replay.passed_over, replay.warnings)
        if replay.gaps and not allow_gaps:
            more = f" (and {len(replay.gaps) - 1:,} more)" if replay.gaps[1:] else ""
            raise UsageError(f"cannot apply the log: {replay.gaps[0].reason}{more}. {advice}")
        for gap in replay.gaps:
            log.warning("gaps", gap.reason)
        yield replay
