"""Tells the user of `restore --tidb` that TiDB itself can still bring selected tables back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from bkctl.codec.tso import compose, format_ts, physical_ms
from bkctl.tidb.rewrite.rename_rules import shown_name
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.restore.tidb.model import Flashback, Flashbacks

_MAX_NAMES = 5


def tell_of_flashbacks(flashbacks: Flashbacks) -> None:
    """Log the statements at once, because GC does not wait for the restore."""
    for each in flashbacks.found:
        log.warning("flashback", _describe(each))
    if flashbacks.others:
        log.warning(
            "flashback",
            f"TiDB may also still have {format_count(flashbacks.others, 'other selected table')}. "
            "To see the statements, select fewer tables with --filter, and add --dry-run",
        )
    if flashbacks.obstacle:
        log.info(
            "flashback",
            f"cannot find out whether TiDB still has the dropped tables: {flashbacks.obstacle}",
        )


def _describe(found: Flashback) -> str:
    if found.seconds_left is None:
        gc = "GC is off (tidb_gc_enable)"
    elif found.seconds_left < 1:
        gc = "GC may remove them at any moment"
    else:
        gc = f"GC may remove them in {format_duration(found.seconds_left)}"
    when = format_ts(compose(physical_ms(found.dropped_ts)))
    sentences = [
        f"TiDB still has the rows that {_listed([*map(shown_name, found.tables)])} had before the "
        f"DROP or TRUNCATE at {when}, including the newest",
        gc,
    ]
    if found.lost_partitions:
        names = [f"{shown_name(table)}/{private(name)}" for table, name in found.lost_partitions]
        sentences.append(
            "The exceptions are the partitions that were removed or replaced earlier "
            f"({_listed(names)}); restore those with --partition"
        )
    sentences.append(
        "TiDB can reject the following, as releases after 8.5.8 do for tables with foreign keys, "
        "so give up the restore only after it has worked"
    )
    text = f"{'. '.join(sentences)}. To get the rows back, run: {_sql(found.statements)}"
    if found.after_restore == found.statements:
        return text
    # After another DROP of that name, FLASHBACK would return the restored copy.
    then = f", and run: {_sql(found.after_restore)}" if found.after_restore else ""
    return f"{text} If the restore has already taken the name, drop nothing{then}"


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES:,} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more


def _sql(statements: Sequence[str]) -> str:
    return private(" ".join(f"{each};" for each in statements))
