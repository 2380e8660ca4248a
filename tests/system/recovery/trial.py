"""Gives bkctl several sets of a history's disks, and judges each result against the model."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bkctl.codec.memcomparable import decode
from tests.cluster.judge import judge, wrong_keys
from tests.cluster.simulator import Cluster
from tests.cluster.stores import Left, lose_power
from tests.system.recovery.histories import History
from tests.system.recovery.readings import Reading, difference_of_commands, read

SUBSETS = 4
_RECOVERY = re.compile(r"unsafe.recover|histories", re.IGNORECASE)

SAVED = "saved"
LACKING = "lacks replicas"
REFUSED = "refused for the recovery"
NEEDLESS = "refused for the recovery, though the current disks suffice"
UNKNOWABLE = "old data that no given disk contradicts"
FAULT = "FAULT"


@dataclass(frozen=True, slots=True)
class Result:
    """The `outcome` of a backup of the disks `numbers`, which are a set of the kind `given`."""

    given: str
    numbers: list[int]
    outcome: str
    detail: str

    def __str__(self) -> str:
        return f"{self.given} {self.numbers}: {self.outcome}{self.detail and ': '}{self.detail}"


def results(history: History, seed: int, folder: Path, *, commands: bool) -> Iterator[Result]:
    """Judge the sets of disks. With `commands`, also compare each with a real backup."""
    rng, cluster = random.Random(seed), history.cluster
    disks = {n: lose_power(store, folder / str(n), rng) for n, store in cluster.stores.items()}
    sets = [
        ("all", list(disks)),
        ("current", [number for number in disks if number not in cluster.gone]),
        ("old", sorted(cluster.gone)),
        *(("some", rng.sample(list(disks), rng.randint(2, len(disks)))) for _ in range(SUBSETS)),
    ]
    seen: list[set[int]] = []
    for given, numbers in sets:
        if set(numbers) in seen:
            continue
        seen.append(set(numbers))
        rng.shuffle(numbers)
        lefts = [disks[number] for number in numbers]
        reading = read(lefts)
        outcome, detail = _judge(history, lefts, reading)
        # A single --db is a backup of that store's Regions, and not of the cluster.
        is_compared = commands and len(lefts) > 1
        if is_compared and (other := difference_of_commands(lefts, reading, folder / "backups")):
            outcome, detail = FAULT, other
        yield Result(given, numbers, outcome, detail)


def _judge(history: History, lefts: Sequence[Left], reading: Reading) -> tuple[str, str]:
    cluster = history.cluster
    current = [left for left in lefts if left.store.id not in cluster.gone]
    if history.before is None or len(current) == len(lefts):
        return _judge_one_history(cluster, lefts, reading)
    if not current:
        return _judge_one_history(history.before, lefts, reading)
    if survivors := sorted(reading.left_out - cluster.gone):
        return FAULT, f"the current stores {survivors} are left out; errors: {reading.errors}"
    if not reading.errors:
        wrong = wrong_keys(cluster, current, reading.taken)
        if known := [key for key in wrong if _is_contradicted(history, lefts, key)]:
            return FAULT, f"exit code 0 with wrong data of {_names(known)}"
        return (UNKNOWABLE, _names(wrong)) if wrong else (SAVED, "")
    suffices = not read(current).errors
    message = next(filter(_RECOVERY.search, reading.errors), None)
    if message is None:
        if suffices:
            return FAULT, f"old disks fail the backup for no named recovery: {reading.errors[0]}"
        return LACKING, ""
    named = {int(word) for word in re.findall(r"\d+", message)} & {e.store.id for e in lefts}
    if not (named & cluster.gone and named - cluster.gone):
        return FAULT, f"the refusal does not name both groups of stores: {message}"
    return NEEDLESS if suffices else REFUSED, message


def _judge_one_history(
    cluster: Cluster, lefts: Sequence[Left], reading: Reading
) -> tuple[str, str]:
    """Judge disks that no recovery separates, by the rules of Raft alone."""
    if message := next(filter(_RECOVERY.search, reading.errors), None):
        return FAULT, f"one history is taken for two: {message}"
    if reading.left_out:
        return FAULT, f"one history is taken for two: {sorted(reading.left_out)} are left out"
    verdict = judge(cluster, lefts, reading.taken)
    if verdict.wrong:
        return FAULT, verdict.wrong[0]
    if verdict.unjust:
        return FAULT, f"Regions {verdict.unjust} are refused without a reason: {reading.errors}"
    return LACKING if reading.errors else SAVED, ""


def _is_contradicted(history: History, lefts: Sequence[Left], key: bytes) -> bool:
    """Return whether the given disks show that the old replicas of `key` are not current.

    They do if a current store has the key. They also do if the old replicas have no quorum without
    stores that are seen to be outvoted: a quorum of a Region whose keys a current store has.
    """
    cluster = history.cluster
    old = {left.store.id for left in lefts} & cluster.gone
    held = [
        (left.store.id in old, each.region)
        for left in lefts
        for each in left.store.replicas.values()
        if each.has_data
    ]
    shown = {k for k in cluster.diverged if any(r.has(k) for is_old, r in held if not is_old)}
    if key in shown or key not in cluster.diverged:
        return True
    quorums = [region for is_old, region in held if is_old and region.has_quorum(old)]
    outvoted = {n for region in quorums if any(map(region.has, shown)) for n in region.stores}
    return not any(region.has(key) and region.has_quorum(old - outvoted) for region in quorums)


def _names(keys: Sequence[bytes]) -> str:
    return " ".join(decode(key).decode() for key in keys)
