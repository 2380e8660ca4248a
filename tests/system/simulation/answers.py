"""Reads the contents of backups, and compares them with the reference model."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterable, Mapping

from tests.system.simulation.keys import shown
from tests.system.simulation.rows import rows_of
from tests.system.simulation.site import Published, Site, WrongError

_ALL = ("--start-key", "00", "--end-key", "FF")


def check_backup(site: Site, own: Published, dice: random.Random) -> None:
    """Check the new backup `own` against the model.

    Sometimes also check another backup, `bkctl get`, the name `latest` and a restore.
    """
    if site.asks_late:
        return
    check_scan(site, own)
    if dice.random() < 0.3:
        _get(site, own, dice.choice(list(own.answers)))
    others = list(site.here.values())
    if dice.random() < 0.4:
        older = dice.choice(others)
        check_scan(site, older)
    if dice.random() < 0.3:
        check_latest(site)
    if dice.random() < 0.2:
        _restore(site, dice.choice(others))


def check_all(site: Site) -> None:
    """Check every backup in the current repository against the model."""
    for own in site.here.values():
        check_scan(site, own)
        if site.asks_late:
            _restore(site, own)
    check_latest(site)


def newest_complete(site: Site) -> Published | None:
    """Return the most recent backup that has all keys, or None."""
    complete = [own for own in site.here.values() if own.is_complete]
    return max(complete, key=lambda own: (own.as_of, own.end_ts), default=None)


def check_latest(site: Site) -> None:
    """Check that `latest` selects a backup at least as recent as the newest complete backup."""
    newest = newest_complete(site)
    if newest is None or any(own.crypter != newest.crypter for own in site.here.values()):
        return
    pairs, unknown = _read(site, newest, "latest")
    meant = [own for own in site.here.values() if not _wrong(own, "latest", pairs, unknown)]
    if not meant:
        _compare(newest, "latest", pairs, unknown)
    if not any(site.is_as_new(own, newest) for own in meant):
        raise WrongError("latest is old", f"it is as {meant[-1].name}, and not as {newest.name}")
    if less := [key for key in unknown if key not in newest.gaps]:
        raise WrongError("latest knows less", f"not {shown(less[0])}, which {newest.name} has")


def check_scan(site: Site, own: Published) -> None:
    """Check that `bkctl scan` returns the expected contents of the backup `own`."""
    _compare(own, f"backup {own.name}", *_read(site, own, own.name))


def _read(site: Site, own: Published, name: str) -> tuple[dict[bytes, bytes], list[bytes]]:
    """Run `bkctl scan` on a backup; return its pairs, and the keys that it reports as unknown."""
    outcome = site.bkctl(
        "scan",
        name,
        "--storage",
        site.repository,
        "--limit",
        0,
        "--json",
        *own.crypter,
        *_ALL,
    )
    if outcome.code not in (*own.read_codes, 3):
        what = "latest" if name == "latest" else "a backup"
        raise WrongError(f"{what} cannot be read", f"{name}: {outcome.stderr}")
    document = outcome.document
    pairs = {bytes.fromhex(p["key"]): bytes.fromhex(p["value"]) for p in document["pairs"]}
    holes = document["not_covered"]
    return pairs, [key for key in own.answers if any(_has(each, key) for each in holes)]


def _has(bounds: Mapping[str, str], key: bytes) -> bool:
    start, end = bytes.fromhex(bounds["start_key"]), bytes.fromhex(bounds["end_key"])
    return start <= key and (not end or key < end)


def _compare(
    own: Published, where: str, pairs: Mapping[bytes, bytes], unknown: Iterable[bytes]
) -> None:
    if wrong := _wrong(own, where, pairs, unknown):
        raise wrong


def _wrong(
    own: Published, where: str, pairs: Mapping[bytes, bytes], unknown: Iterable[bytes]
) -> WrongError | None:
    """Return an error if `pairs` and `unknown` are not valid contents of the backup `own`."""
    if strange := pairs.keys() - own.answers.keys():
        return WrongError("more", f"{where} has {min(strange)!r}, which never was")
    kind = where.partition(" ")[0]
    for key, right in own.answers.items():
        if key in unknown:
            if key not in own.gaps:
                return WrongError(f"{kind} knows less", f"{where} does not know of {shown(key)}")
            continue
        value = pairs.get(key)
        if value not in right:
            less = "less" if value is None else "more" if None in right else "other"
            return WrongError(
                f"{kind} has {less}",
                f"{where} has {_told(value)} for {shown(key)}, and right is "
                f"{' or '.join(map(_told, right))}",
            )
    return None


def _told(value: bytes | None) -> str:
    return "nothing" if value is None else f"{len(value)} bytes {value[:8].hex()}"


def _get(site: Site, own: Published, key: bytes) -> None:
    outcome = site.bkctl(
        "get", key.hex(), own.name, "--storage", site.repository, "--json", *own.crypter
    )
    state = outcome.document["state"] if outcome.stdout else outcome.stderr
    value = bytes.fromhex(outcome.document["value"]) if state == "found" else None
    if state == "not_covered" and key in own.gaps:
        return
    if state not in ("found", "deleted", "not_found") or value not in own.answers[key]:
        raise WrongError("get", f"{own.name} says {state}, {_told(value)} for {shown(key)}")


def _restore(site: Site, own: Published) -> None:
    target = site.folder / "restored"
    gaps = ("--allow-gaps",) if own.gaps else ()
    outcome = site.bkctl(
        "restore",
        own.name,
        "--storage",
        site.repository,
        "--to",
        target,
        *gaps,
        *own.crypter,
        "--progress",
        "none",
    )
    if outcome.code not in (*own.read_codes, *([8] if own.gaps else [])):
        raise WrongError("restore refused", outcome.stderr)
    pairs = rows_of(target, own.end_ts)
    shutil.rmtree(target)
    _compare(own, f"restored {own.name}", pairs, own.gaps)
