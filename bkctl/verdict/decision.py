"""Decide what a command may do with the data that it reads, and derive its outcome.

    level of a notice    get, scan    other reads    --as-new, undo --apply
    ROUTINE, WARNING     0            0              0
    NO_QUORUM            7            7              7
    LEFT_OUT             8            8              8
    SUSPECTED            8            8              refused
    WRONG                8            refused        refused
    FORGED               refused      refused        refused
    UNREADABLE           2            2              2

A refusal carries the command that gets the readable data. That command exits with 8.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum, auto

from bkctl.errors import Advice, BkctlError
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.verdict.kinds import Flag, Kind, Level, Overrule, WayOut
from bkctl.verdict.notice import Message, Notice, level_of
from bkctl.verdict.outcome import OK, Outcome, finished_code

_AT_RISK = "any correct live rows that doubtful data lacks or contradicts"
_DOUBTFUL = frozenset({Level.LEFT_OUT, Level.SUSPECTED, Level.WRONG, Level.FORGED})


class Use(Enum):
    """What a command does with the data."""

    SHOW = auto()
    DELIVER = auto()
    OVERWRITE = auto()


_REFUSED = {
    Use.SHOW: {Level.FORGED},
    Use.DELIVER: {Level.FORGED, Level.WRONG},
    Use.OVERWRITE: {Level.FORGED, Level.WRONG, Level.SUSPECTED},
}


def is_doubt(message: Message) -> bool:
    """Return whether a result with this message may be wrong or incomplete."""
    return level_of(message) in _DOUBTFUL


def way_out(*options: WayOut) -> Advice:
    """Return the advice to run the command again with `options`."""
    values: dict[str, object] = {each.value: True for each in options if isinstance(each, Flag)}
    if overrules := [each for each in options if isinstance(each, Overrule)]:
        values["overrule"] = overrules
    purpose = "To continue anyway" if overrules else "To get the readable data"
    loss = "the data of any store that hits this bug" if Overrule.INGEST_BUG in overrules else ""
    return Advice(purpose, values, destroys=loss)


class Verdict:
    """Admits or refuses the facts that one run meets, and keeps what decides its exit code.

    `allowed` are the user's options that lift refusals. `tell` gets each admitted notice.
    """

    def __init__(
        self,
        allowed: Iterable[WayOut] = (),
        use: Use = Use.DELIVER,
        tell: Callable[[Notice], None] = lambda notice: None,
    ) -> None:
        self._allowed, self.use, self._tell = frozenset(allowed), use, tell
        self.notices: dict[Notice, None] = {}
        """The admitted notices."""
        self.overruled: dict[tuple[Overrule, str], None] = {}
        """The refusals that `--overrule` has lifted, each with its reason."""
        self.minority: set[int] = set()
        """The IDs of the Regions that were read without a quorum."""
        self._doubts: dict[str, None] = {}
        self._own, self._is_partial, self._has_minority = OK, False, False

    def allows(self, option: WayOut) -> bool:
        """Return whether the user has passed `option`."""
        return option in self._allowed

    def refuses(self, notice: Notice) -> bool:
        """Return whether `notice` stops this command."""
        if notice.level is Level.UNREADABLE:
            return True
        return notice.level in _REFUSED[self.use] and not self.allows(notice.kind.value.way_out)

    def check(self, notices: Iterable[Notice], keys: KeySet = ALL_KEYS) -> None:
        """Raise the refusal if one of the `notices` that concern `keys` stops this command."""
        refused = [each for each in notices if self.refuses(each) and each.keys & keys]
        if not refused:
            return
        first = next((each for each in refused if each.level is Level.UNREADABLE), refused[0])
        more = len(set(map(str, refused))) - 1
        refusal = first.kind.value.error(f"{first} (and {more:,} more)" if more else str(first))
        advice = [first.advice]
        if first.level is not Level.UNREADABLE:
            again = way_out(*dict.fromkeys(each.kind.value.way_out for each in refused))
            if self.use is Use.OVERWRITE:
                has_gap = first.kind is Kind.LOG_GAP
                purpose = (
                    "To skip what has a gap, and continue" if has_gap else "To continue anyway"
                )
                again = again._replace(purpose=purpose, destroys=_AT_RISK)
            advice.append(again)
        raise refusal.advising(*filter(None, advice))

    def admit(self, notices: Iterable[Notice], keys: KeySet = ALL_KEYS) -> None:
        """Check the `notices` that concern `keys`, and then record and tell them.

        Call it before anything is written.
        """
        relevant = [each for each in notices if each.keys & keys]
        self.check(relevant)
        for each in relevant:
            if each in self.notices:
                continue
            self.notices[each] = None
            sentence, option = str(each), each.kind.value.way_out
            if each.level in _REFUSED[self.use] and isinstance(option, Overrule):
                self.overruled[option, sentence] = None
                continue
            if is_doubt(each):
                self._doubts[sentence] = None
            self._tell(each)

    def refuse(self, kind: Overrule, refusal: BkctlError, safe_way: str = "") -> None:
        """Raise the `refusal` of a step that may harm a cluster, unless `kind` is overruled."""
        if not self.allows(kind):
            message = ". ".join(filter(None, (str(refusal), safe_way)))
            raise type(refusal)(message).advising(way_out(kind))
        self.overruled[kind, str(refusal)] = None

    def finish(
        self, own: Outcome = OK, *, is_partial: bool = False, has_minority: bool = False
    ) -> Outcome:
        """Record the result of the command's own work, and return the run's outcome.

        That result `is_partial` if it lacks something or needs the user's attention, and
        `has_minority` if Regions had no quorum. The exit code of a failure always remains.
        """
        self._own, self._is_partial, self._has_minority = own, is_partial, has_minority
        return own.ending_with(self.exit_code())

    def exit_code(self) -> int:
        """Return the exit code of the run, unless an error ends it."""
        return self._own.code or finished_code(
            is_partial=self._is_partial or bool(self._doubts or self.overruled),
            has_minority=self._has_minority
            or any(each.level is Level.NO_QUORUM for each in self.notices),
        )

    def fields(self) -> dict[str, object]:
        """Return the non-empty JSON fields `overruled`, `doubts` and `minority`."""
        own = {
            "overruled": [{"kind": kind.value, "reason": why} for kind, why in self.overruled],
            "doubts": list(self._doubts),
            "minority": sorted(self.minority),
        }
        return {name: each for name, each in own.items() if each}
