"""The reference model: every version of every key, kept independently of any store.

A version exists until GC removes it, or until its entire key range is deleted. For a timestamp
before the GC safe point, two answers are accepted: the data at that time, and the part of it that
remains.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

Answer = bytes | None
"""A value, or None for a key that is not there."""
Answers = dict[bytes, frozenset[Answer]]
"""Of each key all answers that are right."""


@dataclass(frozen=True, slots=True)
class Version:
    """A committed put, or a delete if `value` is None."""

    commit_ts: int
    start_ts: int
    value: Answer


_NOTHING: frozenset[Answer] = frozenset((None,))


class Truth:
    """The reference model, with every version of the initial `keys` and of keys added later."""

    def __init__(self, keys: Iterable[bytes]) -> None:
        self._kept: dict[bytes, dict[int, Version]] = {key: {} for key in sorted(keys)}
        self._ever: dict[bytes, dict[int, Version]] = {key: {} for key in self._kept}
        self._collected: dict[bytes, int] = {}

    @property
    def keys(self) -> tuple[bytes, ...]:
        """All keys that the model tracks, whether or not they have a version."""
        return tuple(self._kept)

    def versions(self, key: bytes) -> list[Version]:
        """Return the versions of a key that GC has not removed, newest first."""
        kept = self._kept[key]
        return [kept[ts] for ts in sorted(kept, reverse=True)]

    def commit_times(self) -> set[int]:
        """Return the timestamps of all commits, including those that GC has removed."""
        return {ts for versions in self._ever.values() for ts in versions}

    def commit(self, key: bytes, version: Version) -> None:
        """Add a version of a key; its timestamp may be in the past."""
        for versions in (self._kept, self._ever):
            versions.setdefault(key, {})[version.commit_ts] = version

    def collect(self, key: bytes, safe_point: int) -> list[Version]:
        """Run GC on a key, and return the removed versions.

        The newest version at or before `safe_point` is kept, unless it is a delete.
        """
        self._collected[key] = max(self._collected.get(key, 0), safe_point)
        old = [each for each in self.versions(key) if each.commit_ts <= safe_point]
        gone = old if old and old[0].value is None else old[1:]
        for version in gone:
            del self._kept[key][version.commit_ts]
        return gone

    def vanish(self, keys: Iterable[bytes]) -> None:
        """Remove all versions of `keys`, also from the record of past versions."""
        for key in keys:
            self._kept[key].clear()
            self._ever[key].clear()

    @property
    def safe_point(self) -> int:
        """The highest GC safe point that was applied to any key."""
        return max(self._collected.values(), default=0)

    def answers(self, ts: int) -> Answers:
        """Return the acceptable values of each key as of `ts`."""
        return {key: self._answers(key, ts) for key in self.keys}

    def _answers(self, key: bytes, ts: int) -> frozenset[Answer]:
        left = _newest(self._kept[key], ts)
        if ts >= self._collected.get(key, 0):
            return frozenset((left,))
        return frozenset((left, _newest(self._ever[key], ts)))


def _newest(versions: dict[int, Version], ts: int) -> Answer:
    newest = max((at for at in versions if at <= ts), default=None)
    return None if newest is None else versions[newest].value


def either(one: Answers, other: Answers) -> Answers:
    """Return for each key the union of its acceptable values in `one` and `other`."""
    return {
        key: one.get(key, _NOTHING) | other.get(key, _NOTHING) for key in one.keys() | other.keys()
    }
