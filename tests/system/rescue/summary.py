"""Summarize the rounds of a campaign by kind of damage."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import fmean

from tests.system.rescue.rounds import Round

_COLUMNS = "rounds", "exit 0", "saved", "certain", "alone", "violated", "CPU s", "ldb", "bkctl"
_LEGEND = """\
saved: the mean share of rows saved. certain: those outside uncertain ranges. alone: saved, in
rounds with one damaged file. ldb, bkctl: saved by each, in the rounds in which ldb repair ran."""


def summary(rounds: Sequence[Round]) -> Iterator[str]:
    """Yield the lines of the summary. A round counts for each kind of damage that it has."""
    groupings: dict[str, Callable[[Round], Iterable[str]]] = {
        "file": lambda each: {damage.kind for damage in each.damages},
        "damage": lambda each: {damage.how for damage in each.damages},
        "set": lambda each: (each.set, "(all)"),
    }
    for title, names_of in groupings.items():
        yield _line(title, _COLUMNS)
        for name, group in _grouped(rounds, names_of):
            yield _line(name, _figures(group))
        yield ""
    yield _LEGEND
    yield f"Rounds without a command: {sum(each.command is None for each in rounds)}."
    for name, group in _grouped(rounds, lambda each: each.violations):
        seeds = " ".join(map(str, sorted(each.seed for each in group)[:20]))
        yield f"Violation {name}: {len(group)} rounds, such as the seeds {seeds}."


def _grouped(
    rounds: Sequence[Round], names_of: Callable[[Round], Iterable[str]]
) -> list[tuple[str, list[Round]]]:
    groups = defaultdict(list)
    for each in rounds:
        for name in names_of(each):
            groups[name].append(each)
    return sorted(groups.items())


def _figures(group: list[Round]) -> list[object]:
    return [
        len(group),
        sum(each.exit == 0 for each in group),
        _share([each.saved for each in group]),
        _share([each.certain for each in group]),
        _share([each.saved for each in group if len(each.damages) == 1]),
        sum(bool(each.violations) for each in group),
        f"{fmean(each.cpu_seconds for each in group):.2f}",
        _share([each.ldb_saved for each in group if each.ldb_saved is not None]),
        _share([each.saved for each in group if each.ldb_saved is not None]),
    ]


def _share(shares: list[float]) -> str:
    if not shares:
        return "-"
    return "100%" if min(shares) == 1 else f"{min(fmean(shares), 0.999):.1%}"


def _line(name: str, cells: Iterable[object]) -> str:
    return f"{name:<15}" + "".join(f"{cell!s:>9}" for cell in cells)
