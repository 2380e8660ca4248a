"""Define a notice: one fact that bkctl knows about some keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from string import Formatter
from typing import Any

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import Advice
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind, Level


class Notice(Struct, frozen=True):
    """A fact of some `kind`, with the `values` for the fields of that kind's sentence.

    Nothing outside its `keys` is affected. `advice` is a command that does better than the kind's
    way out, such as one that names another backup.
    """

    kind: Kind
    values: Mapping[str, object] = {}
    keys: KeySet = ALL_KEYS
    advice: Advice | None = None

    @property
    def level(self) -> Level:
        """How much the fact says against its keys."""
        return self.kind.value.level

    def __str__(self) -> str:
        """Return the sentence, in which user data is marked for the renderer."""
        return _Sentences().vformat(self.kind.value.sentence, (), self.values)

    def __hash__(self) -> int:
        return hash(str(self))


type Message = Notice | str
"""Something to tell the user. Plain text is a warning that says nothing against the data."""
type Notify = Callable[[Message], None]


def routine(text: str) -> Notice:
    """Return a message about a normal event, such as a wait for a lock."""
    return Notice(Kind.ROUTINE, {"text": text})


def level_of(message: Message) -> Level:
    """Return the level of a notice or of a plain warning."""
    return Level.WARNING if isinstance(message, str) else message.level


def is_routine(message: Message) -> bool:
    """Return whether a message is about a normal event."""
    return level_of(message) is Level.ROUTINE


class _Sentences(Formatter):
    def format_field(self, value: Any, format_spec: str) -> str:
        if format_spec == "private":
            return private(value)
        return format_ts(value) if format_spec == "ts" else format(value, format_spec)
