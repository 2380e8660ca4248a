"""Decide whether the tables after an undo are right.

The right answer is the history without its bad transactions, in which each good write goes to the
row that it really went to, whatever key that row then has. A payment adds its amount, and a child
refers to its parent's identity. A row that an undo lists may instead keep any of the bad
transactions in any of its columns, but it must have all good writes, and exist at most once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations, count, pairwise, product

from tests.integration.identity.shapes import Table, Values

Place = tuple[Table, int]
"""A table and a handle in it."""
State = dict[Place, Values]
Who = tuple[Table, int]
"""A table and the identity of a row in it."""
_Rows = dict[Who, Values]
_UNDECIDED: Values = {}
"""The answer for a row that cannot have one, such as a bad row with a good write."""


@dataclass(frozen=True)
class Commit:
    """The tables after a transaction; `origins` has the previous position of each existing row."""

    is_bad: bool
    state: State
    origins: dict[Place, Place]
    assigned: frozenset[tuple[Place, str]] = frozenset()
    is_indivisible: bool = False
    """Whether all of its rows depend on each other, like those of one REPLACE."""


class Model:
    """Computes the correct results of undoing a history, whose first commit loads the rows."""

    def __init__(self, commits: list[Commit]) -> None:
        self._commits = commits
        self._names: list[dict[Place, Who]] = []
        numbers, known = count(), {}
        for commit in commits:
            known = {
                place: known[commit.origins[place]]
                if place in commit.origins
                else (place[0], next(numbers))
                for place in commit.state
            }
            self._names.append(known)
        self._rows = [
            _by_identity(commit.state, names)
            for commit, names in zip(commits, self._names, strict=True)
        ]
        self._bad = tuple(n for n, commit in enumerate(commits) if commit.is_bad)

    def answer(self) -> list[tuple[str, Values | str]]:
        """Return the rows that a correct undo leaves, for a failure message."""
        rows = self._replay(self._bad)
        return [(who[0].name, _by_key(row, rows) or "a conflict") for who, row in rows.items()]

    def allows(self, found: State, listed: set[Place]) -> bool:
        """Return whether each `found` row is correct, or was reported in `listed` as a conflict."""
        named = {who for names in self._names for place, who in names.items() if place in listed}
        replays = {
            reverted: self._replay(reverted)
            for size in range(len(self._bad) + 1)
            for reverted in combinations(self._bad, size)
        }
        everyone = {who for rows in self._rows for who in rows}
        choices = []
        for who in sorted(everyone, key=lambda who: ("parent" in who[0].columns, who[1])):
            allowed = replays.values() if who in named else [replays[self._bad]]
            choices.append((who, _mixtures([rows.get(who) for rows in allowed])))
        return any(
            all(self._is_whole(n, chosen, replays) for n in self._bad)
            for chosen in _matches(choices, [(place[0], row) for place, row in found.items()], {})
        )

    def count_free(self, found: State) -> tuple[int, int]:
        """Return how many damaged rows have no real conflict, and how many of them stay damaged.

        `found` has the tables after the undo.
        """
        right, damaged = self._replay(self._bad), self._rows[-1]
        free = {who for who in right | damaged if right.get(who) != damaged.get(who)}
        free -= self._written_again() | {who for who in right if right[who] is _UNDECIDED}
        while True:
            best = {who: row for who, row in damaged.items() if who not in free}
            best |= {who: right[who] for who in free & right.keys()}
            if not (blocked := {who for who in free if _breaks_constraint(who, best)}):
                break
            free -= blocked
        wanted = {who: (who[0], *_by_key(row, best).values()) for who, row in best.items()}
        surplus = Counter((place[0], *row.values()) for place, row in found.items())
        surplus.subtract(wanted.values())
        missing = Counter(wanted[who] for who in free & best.keys()) & -surplus
        bad = Counter(
            (who[0], *_by_key(damaged[who], damaged).values()) for who in free - best.keys()
        )
        return len(free), missing.total() + (bad & surplus).total()

    def _written_again(self) -> set[Who]:
        """Return the rows in which a good transaction wrote what a bad one had changed."""
        damaged, found = set(), set()
        for n, (before, after) in enumerate(pairwise(self._rows), 1):
            cells = {
                (who, name)
                for who, row in (before | after).items()
                for name in row
                if who not in before or who not in after or before[who][name] != row[name]
            }
            if n in self._bad:
                damaged |= cells
            else:
                cells |= {(self._names[n][at], name) for at, name in self._commits[n].assigned}
                found |= {who for who, _ in cells & damaged}
        return found

    def _is_whole(self, n: int, chosen: _Rows, replays: dict[tuple[int, ...], _Rows]) -> bool:
        """Return whether commit `n`, if it is indivisible, was reverted in all rows or in none."""
        if not self._commits[n].is_indivisible:
            return True
        before, after = self._rows[n - 1], self._rows[n]
        verdicts = [
            {
                n in reverted
                for reverted, rows in replays.items()
                if rows.get(who) == chosen.get(who)
            }
            for who in before | after
            if before.get(who) != after.get(who)
        ]
        return not ({True} in verdicts and {False} in verdicts)

    def _replay(self, without: tuple[int, ...]) -> _Rows:
        rows = dict(self._rows[0])
        orphaned = set()
        for n in range(1, len(self._commits)):
            if n in without:
                continue
            before, after = self._rows[n - 1], self._rows[n]
            for who in before.keys() - after.keys():
                rows.pop(who, None)
            assigned = {(self._names[n][place], name) for place, name in self._commits[n].assigned}
            for who, new in after.items():
                given = {name for name in new if (who, name) in assigned}
                if who not in before or len(given) == len(new):
                    rows[who] = new
                elif who in rows:
                    rows[who] = _write(rows[who], before[who], new, given)
                elif given or new != before[who]:
                    orphaned.add(who)
        current = self._rows[-1]
        rows |= dict.fromkeys(orphaned & current.keys() - rows.keys(), _UNDECIDED)
        for who, row in list(rows.items()):
            if row.get("parent") is not None and row["parent"] not in rows:
                if who in current and current[who]["parent"] == row["parent"]:
                    # Its parent is a bad row, which must stay for it.
                    rows[row["parent"]] = _UNDECIDED
                elif who[0].on_delete == "SET NULL":
                    rows[who] = row | {"parent": None}
                elif who in current:
                    rows[who] = _UNDECIDED
                else:
                    del rows[who]
        return rows


def _breaks_constraint(who: Who, rows: _Rows) -> bool:
    if (own := rows.get(who)) is None:
        return any(row.get("parent") == who for row in rows.values())
    return own.get("parent") not in (None, *rows) or any(
        own[name] is not None and own[name] == row[name]
        for other, row in rows.items()
        if other != who and other[0] == who[0]
        for name in who[0].unique
    )


def _write(row: Values, old: Values, new: Values, given: set[str]) -> Values:
    written = {name: new[name] for name in new if name in given or new[name] != old[name]}
    if "bal" not in given:
        written["bal"] = row["bal"] + new["bal"] - old["bal"]
    return row | written


def _by_identity(state: State, names: dict[Place, Who]) -> _Rows:
    parents = {row["id"]: names[place] for place, row in state.items() if "parent" not in row}
    return {
        names[place]: row if row.get("parent") is None else row | {"parent": parents[row["parent"]]}
        for place, row in state.items()
    }


def _by_key(row: Values, rows: _Rows) -> Values:
    if row.get("parent") is None:
        return row
    return row | {"parent": rows.get(row["parent"], {}).get("id", "unknown")}


def _mixtures(rows: list[Values | None]) -> list[Values | None]:
    """Return all combinations of the column values of `rows`, plus None if `rows` has it."""
    whole = [row for row in rows if row]
    columns = {name: dict.fromkeys(row[name] for row in whole) for row in whole for name in row}
    mixed = [dict(zip(columns, each, strict=True)) for each in product(*columns.values()) if each]
    return mixed + [None] * (None in rows)


def _matches(
    choices: list[tuple[Who, list[Values | None]]], found: list[tuple[Table, Values]], chosen: _Rows
) -> Iterator[_Rows]:
    """Yield each choice of one candidate per row identity that gives exactly the `found` rows."""
    if not choices:
        if not found:
            yield chosen
        return
    (who, rows), *others = choices
    for row in rows:
        if row is None:
            yield from _matches(others, found, chosen)
        elif (wanted := (who[0], _by_key(row, chosen))) in found:
            n = found.index(wanted)
            yield from _matches(others, found[:n] + found[n + 1 :], chosen | {who: row})


def twins(commits: list[Commit]) -> Iterator[tuple[str, list[Commit]]]:
    """Yield simpler histories with the same committed states, each with a description.

    No tool can tell such a history from the true one, and a useful tool must revert it.
    """
    plain = [replace(each, assigned=frozenset()) for each in commits]
    yield "a write of the value that a column had", plain
    for name, read in (
        ("another row under the same key", _in_place),
        ("a deleted and an inserted row that look alike", _paired),
    ):
        plain = plain[:1] + [
            replace(new, origins=read(old.state, new.state, new.origins))
            for old, new in pairwise(plain)
        ]
        yield name, plain


def _in_place(old: State, new: State, origins: dict[Place, Place]) -> dict[Place, Place]:
    """Return `origins`, assuming that a row at the same handle is the same row.

    Tables whose keys may have changed are exempt: those in which handles both vanish and appear, or
    in which a row's values appear under another handle.
    """
    left = [place for place in old if old[place] != new.get(place)]
    came = [place for place in new if new[place] != old.get(place)]
    moving = {
        source[0]
        for source in left
        for target in came
        if source != target
        and source[0] == target[0]
        and ((source not in new and target not in old) or _alike(old[source], new[target]))
    }
    origins = {target: source for target, source in origins.items() if target[0] in moving}
    taken = {*origins, *origins.values()}
    return origins | {place: place for place in new if place in old and place not in taken}


def _paired(old: State, new: State, origins: dict[Place, Place]) -> dict[Place, Place]:
    """Add to `origins` each deleted and inserted row that uniquely match by key or by values."""
    pairs = [
        (target, source)
        for source in old.keys() - origins.values()
        for target in new.keys() - origins.keys()
        if source[0] == target[0]
        and (
            _alike(old[source], new[target])
            or (source[0].has_key and old[source]["id"] == new[target]["id"])
        )
    ]
    return origins | {
        target: source
        for target, source in pairs
        if sum(target == one or source == other for one, other in pairs) == 1
    }


def _alike(one: Values, other: Values) -> bool:
    return one | {"id": None} == other | {"id": None}
