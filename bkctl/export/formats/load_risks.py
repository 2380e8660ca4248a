"""The values that an export has, but that a load of its files may not reproduce.

A worker notes them while it formats rows, so that `load.sh` reports only the columns that really
have such a value.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

import msgspec


class Risk(StrEnum):
    """A kind of value that some loads change."""

    TYPED_JSON = "typed_json"
    """A date, time or binary string in JSON. It needs SQL files, a client and TiDB."""
    INEXPRESSIBLE_JSON = "inexpressible_json"
    """A value in JSON that no SQL expression produces."""
    WHOLE_DOUBLE_IN_JSON = "whole_double_in_json"
    """A DOUBLE such as 10.0 in JSON, which CSV has as 10, like SELECT."""
    REPEATED_HOUR = "repeated_hour"
    """A TIMESTAMP whose local time occurs twice."""
    UTF8_IN_LATIN1 = "utf8_in_latin1"
    """UTF-8 text in a single-byte column, which only TiDB returns unconverted."""


Risks = set[tuple[Risk, int]]
"""Pairs of a risk and the ID of the column that has it."""


def packed(risks: Risks) -> bytes:
    """Return the form in which a data file's record has its risks."""
    return msgspec.json.encode(sorted(risks)) if risks else b""


def unpacked(records: Iterable[bytes]) -> Risks:
    """Combine results of `packed`."""
    return {each for data in set(records) if data for each in msgspec.json.decode(data, type=Risks)}
