"""Simulation steps that maintain a repository between two scheduled backups."""

from __future__ import annotations

import json
import random
from dataclasses import replace

from tests.system.simulation.answers import check_scan, newest_complete
from tests.system.simulation.site import Published, Site, WrongError


def merge_chain(site: Site, dice: random.Random) -> None:
    """Merge a random backup chain into a full backup, which must have the same contents."""
    if not site.here:
        return
    tip = dice.choice(list(site.here.values()))
    if dice.random() < 0.6:
        tip = max(site.here.values(), key=lambda own: own.end_ts)
    gaps = ("--allow-gaps",) if any(own.gaps for own in site.here.values()) else ()
    outcome = site.bkctl(
        "merge",
        tip.name,
        "--storage",
        site.repository,
        "--jobs",
        1,
        "--json",
        *gaps,
        *tip.crypter,
        "--progress",
        "none",
    )
    if outcome.code == 2 and "already exists" in outcome.stderr:
        return  # it was merged before
    if outcome.code not in tip.read_codes:
        raise WrongError("merge refused", outcome.stderr)
    if outcome.document["status"] == "ok":
        name = outcome.document["name"]
        site.here[name] = replace(tip, name=name)
        check_scan(site, site.here[name])


def copy_and_go_on(site: Site, dice: random.Random) -> None:
    """Copy all backups to another repository, and use that repository from now on."""
    if not site.here:
        return
    target = site.folder / f"repo{dice.randint(2, 3)}"
    before = site.published.get(target, {})
    outcome = site.bkctl("copy", site.repository, target)
    if outcome.code:
        if before or site.repository in site.orphans:
            return  # another backup of the same name is there, or one has no base
        raise WrongError("copy refused", outcome.stderr)
    site.published[target] = {**site.here, **before}
    site.repository = target


def prune(site: Site, dice: random.Random) -> None:
    """Prune the repository, and check that the newest complete backup is kept."""
    if not site.here:
        return
    newest, through = newest_complete(site), {name: _through(site, name) for name in site.here}
    keep = dice.choice((1, 1, 2, 3))
    outcome = site.bkctl("prune", "--storage", site.repository, "--keep-last", keep)
    if outcome.code:
        raise WrongError("prune refused", outcome.stderr)
    gone = _forget_what_is_gone(site)
    if all((path / "backupmeta").exists() for path in site.repository.glob("[!.]*/")):
        site.unfinished = None  # the clock is years ahead of its files' times
    if lost := [own.name for own in gone if own.name in site.pinned]:
        raise WrongError("prune removes", f"{lost[0]}, which is pinned")
    if newest is None or any(_is_as_good(site, own, newest) for own in site.here.values()):
        return
    # What its store could not know to be committed, one may lack, and yet be as good for certain.
    if not any(
        not own.gaps and through[own.name] >= through[newest.name] > 0 for own in site.here.values()
    ):
        raise WrongError("prune removes", f"{newest.name}, the last one with all keys")


def _is_as_good(site: Site, own: Published, newest: Published) -> bool:
    return own.is_complete and site.is_as_new(own, newest)


def _through(site: Site, name: str) -> int:
    """Return the recovery point in a backup's report, or 0 if it has none."""
    report = json.loads((site.repository / name / "report.json").read_text())
    return int(report["complete_through"] or 0)


def delete(site: Site, dice: random.Random) -> None:
    """Run `bkctl delete` on a random backup, sometimes with `--with-dependents`."""
    if not site.here:
        return
    name = dice.choice(list(site.here))
    together = ("--with-dependents",) if dice.random() < 0.3 else ()
    site.bkctl("delete", name, "--storage", site.repository, *together)
    _forget_what_is_gone(site)


def pin(site: Site, dice: random.Random) -> None:
    if site.here:
        name = dice.choice(list(site.here))
        site.bkctl("pin", name, "--storage", site.repository)
        site.pinned.add(name)


def _forget_what_is_gone(site: Site) -> list[Published]:
    there = {path.parent.name for path in site.repository.glob("*/backupmeta")}
    return [site.here.pop(name) for name in site.here.keys() - there]
