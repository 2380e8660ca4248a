"""Find the characters that act on a terminal, for formats that can write them in another way.

They are the C0 and C1 controls, DEL, the line separators and the bidirectional controls.
"""

from __future__ import annotations

import re

CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
# The same in UTF-8, without the C0 controls, which every JSON encoder escapes.
_IN_JSON = re.compile(
    rb"\x7f|\xc2[\x80-\x9f]|\xd8\x9c|\xe2\x80[\x8e\x8f\xa8-\xae]|\xe2\x81[\xa6-\xa9]"
)


def escape_controls(text: str) -> str:
    """Return ``text`` with its control characters replaced by Python escape sequences."""
    return CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


def escape_in_json(data: bytes) -> bytes:
    """Return equivalent JSON in which all terminal control characters are escaped."""
    if data.isascii() and b"\x7f" not in data:
        return data
    return _IN_JSON.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), data)


def escape_in_lines(data: bytes | memoryview) -> bytes:
    """Make lines of text safe for a terminal by escaping control characters and invalid bytes."""
    lines = str(data, "utf-8", "backslashreplace").split("\n")
    return "\n".join(map(escape_controls, lines)).encode()
