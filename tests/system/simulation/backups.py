"""Takes a backup through the command line, and compares it with the expected data."""

from __future__ import annotations

import random
import signal
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.support import inline_execution as inline
from tests.system.simulation.answers import check_backup
from tests.system.simulation.clock import MINUTE
from tests.system.simulation.site import Published, Site, Unfinished, WrongError
from tests.system.simulation.truth import Answers, either

_RESUMABLE = (3, 4, 128 + signal.SIGTERM)
_MINORITY, _PARTIAL = 7, 8


@dataclass
class StoreFacts:
    """A store to back up, and functions that give the expected result for an end timestamp.

    `answers` gives the acceptable values, and `reasons` the valid reasons to refuse the backup.
    `gaps` are the keys that the backup may lack. With `is_lacking`, it may report missing writes.
    """

    store: Path
    region_map: object
    answers: Callable[[int], Answers]
    reasons: Callable[[int], list[str]]
    gaps: frozenset[bytes] = frozenset()
    is_lacking: bool = False


def take(
    site: Site,
    facts: StoreFacts,
    options: tuple[object, ...],
    dice: random.Random,
    *,
    wrong_by: int = 0,
    begun: Unfinished | None = None,
    is_cut: bool = False,
) -> Published | None:
    """Take a backup or resume `begun`, and check it. Return None if it was rightly refused.

    With `is_cut`, a signal interrupts the backup. `wrong_by` is the clock's error in milliseconds.
    """
    site.nights += 1
    crypter = begun.crypter if begun else site.crypter
    with inline.cut_off(dice.randint(1, 3) if is_cut else None):
        outcome = site.bkctl(
            "backup",
            "--db",
            facts.store,
            "--region-map",
            facts.region_map,
            "--storage",
            site.repository,
            *options,
            *site.writing_with(crypter),
            "--jobs",
            1,
            "--json",
            "--progress",
            "none",
            wrong_by=wrong_by,
        )
    end_ts = _end_of(site, outcome.document if outcome.stdout else None, options, wrong_by)
    answers, gaps = facts.answers(end_ts), facts.gaps
    if begun is not None:
        answers, gaps = either(answers, begun.answers), gaps | begun.gaps
    has_wrong_time = wrong_by < 0 or end_ts > site.clock.ago(-5 * MINUTE)
    has_no_base = "--start-ts" in options and "has no base" in outcome.stderr
    if outcome.code not in (0, _MINORITY, *[_PARTIAL] * (has_wrong_time or has_no_base)):
        reasons = facts.reasons(end_ts) + ["it was cut off"] * (is_cut and outcome.code > 128)
        if begun and begun.others != site.here.keys():
            reasons.append("it would build on another backup now")
        if not reasons:
            raise WrongError("refused", outcome.stderr)
        site.say(f"rightly, as {', '.join(reasons)}")
        if outcome.code in _RESUMABLE and _is_begun(site.repository):
            site.unfinished = Unfinished(options, answers, gaps, crypter, set(site.here))
        return None
    name = outcome.document["name"]
    # What an hour ago was there may be collected, and nobody tells.
    is_long_past = wrong_by < -10 * MINUTE
    is_lacking = facts.is_lacking or is_long_past or outcome.code == _MINORITY
    taken_ts = site.clock.ago(0)
    own = Published(name, end_ts, taken_ts, answers, gaps, crypter, is_lacking, wrong_by < 0)
    site.here[name] = own
    if "--start-ts" in options and not outcome.document["base"]:
        # It has no base: there is nothing to be read of it alone.
        del site.here[name]
        site.orphans.add(site.repository)
        return None
    check_backup(site, own, dice)
    return own


def _is_begun(repository: Path) -> bool:
    """Return whether the repository has an unfinished backup."""
    return any(not (folder / "backupmeta").exists() for folder in repository.glob("[!.]*/"))


def _end_of(site: Site, report: object, options: tuple[object, ...], wrong_by: int) -> int:
    """Return a backup's end timestamp from its report or, if it has none, from its options."""
    if isinstance(report, dict) and report.get("end_ts"):
        return int(report["end_ts"])
    end = options[options.index("--end-ts") + 1]
    if isinstance(end, int):
        return end
    return site.clock.ago((5 * MINUTE if end == "-5m" else 0) - wrong_by)
