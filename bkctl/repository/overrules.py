"""Refuse what is known to be unsafe, unless the user has overruled that kind of refusal."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from bkctl.errors import BkctlError


class Overrule(StrEnum):
    """A kind of refusal, by its name in `--overrule`."""

    FINDINGS = "findings"
    CHANGEFEED = "changefeed"
    LOG_TASK = "log-task"
    INGEST_BUG = "ingest-bug"
    DOWNGRADE = "downgrade"


class Overrules:
    """The kinds of refusals that the user overrules, and the refusals that a run has passed."""

    def __init__(self, kinds: Iterable[Overrule] = ()) -> None:
        self._kinds = frozenset(kinds)
        self.passed: list[tuple[Overrule, str]] = []

    def __contains__(self, kind: Overrule) -> bool:
        return kind in self._kinds

    def refuse(self, kind: Overrule, refusal: BkctlError, advice: str = "") -> None:
        """Raise `refusal` with the `advice` for a safe way, or record it if `kind` is overruled."""
        if kind not in self._kinds:
            override = f"To continue anyway, add --overrule {kind.value}"
            raise type(refusal)(". ".join(filter(None, (str(refusal), advice, override))))
        if (kind, str(refusal)) not in self.passed:
            self.passed.append((kind, str(refusal)))

    def fields(self) -> dict[str, object]:
        """Return the JSON field `overruled`, unless it is empty."""
        passed = [{"kind": kind.value, "reason": reason} for kind, reason in self.passed]
        return {"overruled": passed} if passed else {}
