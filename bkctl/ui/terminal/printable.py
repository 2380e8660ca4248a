"""Escape unprintable characters, so that names, keys and messages are safe on a terminal.

Such characters could move the cursor, or recolour, overwrite or reverse other output. They are the
C0 and C1 controls, DEL, bidirectional and other invisible controls, line separators, non-ASCII
spaces and lone surrogates. Each is written as a Python escape, and a file name byte that is not
valid UTF-8 is written as that byte:

    \\n   \\x1b   \\u202e   \\U000e0001   \\xff
"""

from __future__ import annotations

import re

# The surrogates with which Python represents file name bytes that are not valid UTF-8.
_BYTES = range(0xDC80, 0xDD00)
_UNDECODED = 0xDC00
_NOT_ASCII = re.compile(r"[^ -~]")


def printable(text: str) -> str:
    """Return the text with unprintable characters escaped. Applying it twice changes nothing."""
    return text if text.isprintable() else _NOT_ASCII.sub(_escaped, text)


def _escaped(match: re.Match[str]) -> str:
    character = match[0]
    if character.isprintable():
        return character
    code = ord(character)
    if code in _BYTES:
        return f"\\x{code - _UNDECODED:02x}"
    return character.encode("unicode_escape").decode()
