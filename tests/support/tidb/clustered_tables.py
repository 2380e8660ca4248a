"""Define tables with clustered keys of several types."""

import re
import struct

from tests.tidb import made
from tests.tidb.made import eb, number

_NOT_NULL, _PRIMARY, _UNSIGNED = 1, 2, 32
_TEXTS = ["", "a", "a\tb", "a b", "it's", "a\\", "12345678", "123456789", "b\x1b[2J", "ü", "中文"]


def weight(text):
    return None if text is None else text.upper().encode("utf-16-be")


def real(value):
    (bits,) = struct.unpack(">Q", struct.pack(">d", value))
    return b"\5" + struct.pack(">Q", bits | 1 << 63 if value >= 0 else ~bits % (1 << 64))


def cents(value):
    stored = bytes([0x80 | int(abs(value)), round(abs(value) * 100) % 100])
    return b"\6\4\2" + (stored if value >= 0 else bytes(255 - each for each in stored))


def moment(text):
    year, month, day, hour, minute, second = map(int, re.findall(r"\d+", text))
    packed = ((year * 13 + month) * 32 + day) * 2**17 + hour * 4096 + minute * 64 + second
    return b"\4" + struct.pack(">Q", packed << 24)


KINDS = {
    "int": ({"Tp": 3}, [-(2**31), -1, 0, 255, 256, 2**31 - 1], lambda v: b"\3" + number(v)),
    "text": ({"Tp": 15, "Collate": "utf8mb4_bin"}, _TEXTS, lambda v: b"\1" + eb(v.encode())),
    "ci": ({"Tp": 15, "Collate": "utf8mb4_general_ci"}, _TEXTS, lambda v: b"\1" + eb(weight(v))),
    "bytes": ({"Tp": 15, "Collate": "binary"}, [b"", b"\0", b"\xff" * 9], lambda v: b"\1" + eb(v)),
    "double": ({"Tp": 5}, [-2.5, 0.0, 0.5, 1e100], real),
    "decimal": ({"Tp": 246, "Flen": 4, "Decimal": 2}, [-99.5, -0.25, 0, 1.75], cents),
    "datetime": (
        {"Tp": 12, "Decimal": 0},
        [
            f"{day} {time}"
            for day in ("0000-00-00", "2024-02-29", "2024-03-00", "2024-03-01")
            for time in ("00:00:00", "23:59:59")
        ],
        moment,
    ),
}


def column(offset, name, kind, flags=0):
    found = made.column(offset + 1, name, flags)
    return found | {"type": found["type"] | kind}


def index(index_id, name, *offsets, **more):
    columns = [{"name": made.name_of("x"), "offset": each, "length": -1} for each in offsets]
    return made.index(index_id, name) | {"idx_cols": columns, **more}


def clustered(first, second="int"):
    columns = [
        column(0, "a", KINDS[first][0], _NOT_NULL | _PRIMARY),
        column(1, "b", KINDS[second][0], _NOT_NULL | _PRIMARY),
        column(2, "c", KINDS[first][0]),
    ]
    indexes = [index(1, "PRIMARY", 0, 1, is_primary=True), index(2, "i", 2)]
    return made.table_info(
        7, "t", cols=columns, index_info=indexes, pk_is_handle=False, is_common_handle=True
    )
