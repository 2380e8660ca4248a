"""Parse keys that are written on the command line."""

from __future__ import annotations

import os
import re
from enum import StrEnum

from bkctl.codec.memcomparable import decode
from bkctl.errors import CorruptionError, UsageError
from bkctl.ui.terminal import log
from bkctl.user_data import private, private_key


class KeyFormat(StrEnum):
    """How keys are written on the command line."""

    HEX = "hex"
    ESCAPED = "escaped"
    RAW = "raw"
    TABLE = "table"


def is_named(text: str, key_format: KeyFormat | str) -> bool:
    """Return whether a command-line key contains a table name, as `shop.orders_r7` does.

    Such a key cannot be parsed without the table schemas.
    """
    return "." in text and KeyFormat(key_format) in (KeyFormat.HEX, KeyFormat.TABLE)


def parse_key(text: str, key_format: KeyFormat | str) -> bytes:
    """Parse a key from the command line into an unencoded TiKV key.

    Raise UsageError if `text` does not match `key_format`, which is one of these:

    - hex: two hexadecimal digits per byte. A key in the `table` format is also accepted.
      An encoded key, as pd-ctl prints it, is decoded with a notice.
    - escaped: text with backslash escapes, as tikv-ctl prints keys. The escapes are \\xNN,
      \\NNN (octal), \\n, \\r, \\t, \\a, \\b, \\f, \\v, \\", \\' and \\\\.
    - raw: the bytes of the text, unchanged.
    - table: a TiDB key as bkctl prints it, such as t100 (table 100) or t100_r625 (its row 625).
    """
    key_format = KeyFormat(key_format)
    if key_format is KeyFormat.RAW:
        return os.fsencode(text)
    if key_format is KeyFormat.ESCAPED:
        return _ESCAPE.sub(_unescape, os.fsencode(text))
    from bkctl.tidb.tablecodec import parse_written

    text = text.strip()
    if (raw_key := parse_written(text)) is not None:
        return raw_key
    if key_format is KeyFormat.TABLE and text:
        raise UsageError(
            f"{private(ascii(text))} is not a table key; write it like t100, t100_r625 or "
            "t100_i2_0380 (t is followed by the table ID, r by the row ID, and i by the index ID)"
        )
    digits = text[2:] if text[:2] in ("0x", "0X") else text
    if not _HEX.fullmatch(digits):
        raise UsageError(
            f"{private(ascii(text))} is not a hexadecimal key (two digits per byte) or a table key "
            "like t100_r625; for keys written as text, see --key-format"
        )
    return _decoded(bytes.fromhex(digits))


def _decoded(key: bytes) -> bytes:
    """Remove TiKV's memcomparable encoding from `key`, and log a notice that this was done.

    A key that is not validly encoded is returned unchanged.
    """
    try:
        raw_key = decode(key)
    except CorruptionError:
        return key
    log.info(
        "encoded_key",
        (
            f"key {private_key(key)} looks like an encoded key, so the decoded key "
            f"{private_key(raw_key)} is used instead. To prevent decoding, write it with "
            "--key-format escaped"
        ),
    )
    return raw_key


_HEX = re.compile("(?:[0-9A-Fa-f]{2})*")
_ESCAPE = re.compile(rb"\\(x[0-9A-Fa-f]{2}|[0-7]{3}|.|$)", re.DOTALL)
_ESCAPED = {
    b"a": b"\a",
    b"b": b"\b",
    b"f": b"\f",
    b"n": b"\n",
    b"r": b"\r",
    b"t": b"\t",
    b"v": b"\v",
    b"'": b"'",
    b'"': b'"',
    b"\\": b"\\",
}


def _unescape(match: re.Match[bytes]) -> bytes:
    escape: bytes = match[1]
    if (plain := _ESCAPED.get(escape)) is not None:
        return plain
    if len(escape) == 3:
        number = int(escape[1:], 16) if escape[:1] == b"x" else int(escape, 8)
        if number <= 0xFF:
            return bytes([number])
    sequence = os.fsdecode(match[0])
    raise UsageError(
        f"{private(ascii(sequence)[1:-1])} is not a valid escape sequence; write \\xNN, \\NNN in "
        "octal up to \\377, \\n or \\\\"
    )
