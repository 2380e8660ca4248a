"""Writes column values as SQL literals for an undo, and reads such literals back."""

from __future__ import annotations

import re

from bkctl.export.formats.value_literals import INVALID_ENUM as INVALID_ENUM
from bkctl.export.formats.value_literals import NULL as NULL
from bkctl.export.formats.value_literals import OLD_TYPE as OLD_TYPE
from bkctl.export.formats.value_literals import bytes_literal as bytes_literal
from bkctl.export.formats.value_literals import for_any_zone as for_any_zone
from bkctl.export.formats.value_literals import for_utc as for_utc
from bkctl.export.formats.value_literals import literals as literals
from bkctl.tidb.schema.ddl import string_literal

_ESCAPE = re.compile(r"''|\\.")
_UNESCAPED = {string_literal(each)[1:-1]: each for each in "\\'\0\n\r"}


def value_of(literal: str) -> bytes | None:
    """Return the text of a number's literal, the bytes of a string's, or None for NULL."""
    if literal.startswith("'"):
        return _ESCAPE.sub(lambda found: _UNESCAPED[found[0]], literal[1:-1]).encode()
    if literal.startswith(("x'", "_utf8mb4 x'")):
        return bytes.fromhex(literal.split("'")[1])
    return None if literal == NULL else literal.encode()
