"""Format bytes as printable text, either escaped or in hexadecimal."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bkctl.codec.strings import ByteStrings

_ESCAPES = {0x5C: "\\\\", 0x0A: "\\n", 0x0D: "\\r", 0x09: "\\t"}
_ESCAPED = [
    _ESCAPES.get(byte) or (chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}")
    for byte in range(256)
]


def escaped(data: bytes) -> str:
    """Return `data` as printable ASCII, with \\n, \\r, \\t and \\xNN escapes and backslashes
    doubled.
    """
    return "".join([_ESCAPED[byte] for byte in data])


def in_hex(strings: ByteStrings) -> ByteStrings:
    """Convert each byte string of a batch to upper-case hexadecimal, two digits per byte."""
    import numpy as np

    from bkctl.codec.strings import ByteStrings

    table = np.frombuffer(b"".join(b"%02X" % byte for byte in range(256)), "<u2")
    lengths = strings.lengths * 2
    digits = table[strings.side_by_side()].view(np.uint8)
    return ByteStrings(digits, np.cumsum(lengths) - lengths, lengths)
