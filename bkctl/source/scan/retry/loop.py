"""Retry failed ranges until no remedy is left for any of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from bkctl.regions.plan import BackupRange
from bkctl.regions.spans import span_of
from bkctl.source.locks import joined
from bkctl.source.results import RangeFailure, RunResult


class Remedy(Protocol):
    """A strategy for retrying key ranges with one kind of failure; it limits its own attempts."""

    def treats(self, failure: RangeFailure) -> bool:
        """Return whether this strategy applies to a failed key range, and has attempts left."""

    def apply(self, failed: list[RangeFailure], so_far: RunResult) -> RunResult:
        """Try the ranges of `failed` again, and return the result for these ranges alone."""


def retry_failures(result: RunResult, remedies: Sequence[Remedy]) -> RunResult:
    """Retry the failed key ranges of `result` until none of the strategies `remedies` applies.

    The first applicable strategy is used each time. All are considered again after a retry, because
    it can fail for a new reason. Return `result` merged with the results of the retries.
    """
    while not result.cancelled:
        remedy = next((each for each in remedies if any(map(each.treats, result.failures))), None)
        if remedy is None:
            break
        failed = [each for each in result.failures if remedy.treats(each)]
        others = [each for each in result.failures if not remedy.treats(each)]
        result = joined(result, remedy.apply(failed, result), others)
    return result


def ranges_of(failed: Sequence[RangeFailure]) -> list[BackupRange]:
    """Return the ranges of the failures, in key order."""
    return sorted((each.backup_range for each in failed), key=span_of)
