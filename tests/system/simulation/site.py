"""The simulated operator's repositories, clock and command line, and the
expected backup contents.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.console import Outcome, bkctl
from tests.system.simulation.clock import Clock
from tests.system.simulation.truth import Answers

CRYPTER = ("--crypter.method", "aes256-ctr", "--crypter.key")
KEYS = "11" * 32, "22" * 32


class WrongError(Exception):
    """bkctl returned data that differs from the model, or refused without a valid reason."""

    def __init__(self, kind: str, what: str) -> None:
        super().__init__(f"{kind}: {what}")
        self.kind = kind


@dataclass
class Published:
    """A published backup, with each key's acceptable values and the keys that it may lack."""

    name: str
    end_ts: int
    taken_ts: int
    answers: Answers
    gaps: frozenset[bytes] = frozenset()
    crypter: tuple[str, ...] = ()
    is_lacking: bool = False
    """Whether it could not know all there was to know, and may say so."""
    has_slow_clock: bool = False

    @property
    def as_of(self) -> int:
        """The latest timestamp that the backup can reflect: its end, or when it was taken."""
        return min(self.end_ts, self.taken_ts)

    @property
    def read_codes(self) -> tuple[int, ...]:
        """The exit codes of a command that has read it; 7 and 8 say that it may lack writes."""
        if self.is_lacking:
            return 0, 7, 8
        return (0, 8) if self.has_slow_clock else (0,)

    @property
    def is_complete(self) -> bool:
        return not self.gaps and not self.is_lacking


@dataclass
class Unfinished:
    """A backup that can be resumed, and its expected contents when it was interrupted.

    `others` are the names of the backups that existed then.
    """

    options: tuple[object, ...]
    answers: Answers
    gaps: frozenset[bytes]
    crypter: tuple[str, ...]
    others: set[str]


@dataclass
class Site(ABC):
    """The operator's side of a simulation: repositories and clock. `told` is a readable log."""

    folder: Path
    told: list[str] = field(default_factory=list)
    clock: Clock = field(default_factory=Clock)
    published: dict[Path, dict[str, Published]] = field(default_factory=dict)
    pinned: set[str] = field(default_factory=set)
    crypter: tuple[str, ...] = ()
    unfinished: Unfinished | None = None
    orphans: set[Path] = field(default_factory=set)
    """Repositories with an increment whose base never was there."""
    nights: int = 0
    asks_late: bool = False
    """Whether backups are asked for what they have at the end of the life only."""

    def __post_init__(self) -> None:
        self.repository = self.folder / "repo"

    def writing_with(self, crypter: tuple[str, ...]) -> tuple[object, ...]:
        """Return the options of a backup with the key of `crypter`, which name the others too."""
        if not crypter:
            return "--crypter.method", "plaintext"
        options: list[object] = [*crypter[:2]]
        for key in crypter[-1], *KEYS:
            (path := self.folder / f"{key[:2]}.key").touch(0o600)
            path.write_text(key)
            options += "--crypter.key-file", path
        return tuple(options)

    def close(self) -> None:  # noqa: B027 - only some kinds of life hold a store open
        """Release open resources; subclasses override this."""

    @abstractmethod
    def commit_times(self) -> set[int]:
        """Return the commit timestamps of all versions that the store has or had."""

    def recency(self, own: Published) -> tuple[int, int]:
        """Order backups by the last commit that they contain, then by the store's state.

        The clock does not count: a backup that was taken later saw a later state of the store.
        """
        return max((ts for ts in self.commit_times() if ts <= own.as_of), default=0), own.taken_ts

    def is_as_new(self, own: Published, other: Published) -> bool:
        """Return whether the backup `own` is at least as recent as the backup `other`."""
        return own.as_of >= other.as_of or self.recency(own) >= self.recency(other)

    def say(self, what: str) -> None:
        seconds = self.clock.ms // 1000
        day, hour, minute = seconds // 86400 % 1000, seconds // 3600 % 24, seconds // 60 % 60
        self.told.append(f"{day}d{hour:02}h{minute:02} {what}")

    @property
    def here(self) -> dict[str, Published]:
        """The published backups in the current repository, by name."""
        return self.published.setdefault(self.repository, {})

    def bkctl(self, *args: object, wrong_by: int = 0) -> Outcome:
        """Run and log a bkctl command at the simulated time, offset by `wrong_by` milliseconds."""
        shown = " ".join(str(arg).replace(str(self.folder), ".") for arg in args)
        with self.clock.shown(wrong_by):
            outcome = bkctl(*args)
        clock = f" (clock wrong by {wrong_by / 60000:+.0f} min)" if wrong_by else ""
        self.say(f"bkctl {shown}{clock}: {outcome.code} {outcome.stderr.strip()[:400]}")
        return outcome
