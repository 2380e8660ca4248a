"""State which moment --before-drop has selected, and how far it is from the statement."""

from __future__ import annotations

from bkctl.codec.tso import format_ts, physical_ms
from bkctl.commands.runtime.verdict import knowledge
from bkctl.ui.terminal.human import format_duration
from bkctl.user_data import private

_MOST_LISTED = 5


def dropped_ids() -> frozenset[int] | None:
    """Return the tables and partitions known to be removed, or None without --before-drop."""
    if (moment := knowledge().moment) is None:
        return None
    drops = moment.statement.drops if moment.statement else ()
    return frozenset(id for each in drops for id in each.old_ids)


def drop_fields() -> dict[str, object]:
    """Return the JSON field `before_drop` if the command has that option."""
    if (moment := knowledge().moment) is None:
        return {}
    statement = moment.statement
    first = statement.drops[0] if statement else None
    earlier = statement.earlier if statement else ()
    fields = {
        "statement": first and private(first.query),
        "statement_ts": first and first.submitted_ts,
        "data_ts": moment.ts,
        "seconds_between": first and _seconds(moment.ts, first.submitted_ts),
        "unknown_after_ts": moment.known_until or None,
        "earlier": [
            {"statement": private(e.query), "statement_ts": e.submitted_ts} for e in earlier
        ],
    }
    return {"before_drop": fields}


def drop_lines() -> list[str]:
    """Return the lines of the summary, without their label."""
    if (moment := knowledge().moment) is None:
        return []
    if (statement := moment.statement) is None:
        return [
            f"the backups do not record when the statement ran; any rows written after "
            f"{format_ts(moment.ts)} are not included"
        ]
    if moment.is_exact:
        lines = [f"{statement}; the data is from the last moment before it (0s between)"]
    else:
        age = format_duration(_seconds(moment.ts, statement.drops[0].submitted_ts))
        lines = [f"{statement}; the data is {age} older, and lacks any writes of that time"]
    lines += (f"the data is from after the {each}" for each in statement.earlier[:_MOST_LISTED])
    if (more := len(statement.earlier) - _MOST_LISTED) > 0:
        lines.append(f"and {more:,} more (see --json)")
    if moment.known_until:
        lines.append(f"statements after {format_ts(moment.known_until)} are not known")
    return lines


def _seconds(data_ts: int, statement_ts: int) -> float:
    return max(0, physical_ms(statement_ts) - physical_ms(data_ts)) / 1000
