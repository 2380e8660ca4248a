"""Generates random columns of every TiDB type, and values for them in each representation.

A value's text is derived from the value itself, without decoding stored bytes or using bkctl.
"""

from __future__ import annotations

import base64
import random
import struct
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal

from tests.tidb.made import Json, eb, number
from tests.tidb.sql_json import random_document, shown_json, stored_json, varint
from tests.tidb.sql_numbers import digits_of, shown_real, single

UNSIGNED = 32
WIDTHS = {1: 8, 2: 16, 9: 24, 3: 32, 8: 64}
FLOAT, DOUBLE, TIMESTAMP, DATE, TIME, DATETIME, YEAR = 4, 5, 7, 10, 11, 12, 13
BIT, VECTOR, JSON, DECIMAL, ENUM, SET = 16, 225, 245, 246, 247, 248
VARCHAR, TINY_TEXT, MEDIUM_TEXT, LONG_TEXT, TEXT, CHAR = 15, 249, 250, 251, 252, 254
LETTERS = "abcXYZ 019_,;\"'\\\t\n|éßЖ中😀"


@dataclass(frozen=True)
class Value:
    """A column value as SQL text, in row formats 2 (`row`) and 1 (`datum`), and in a key.

    `default` is how TiDB keeps it in `origin_default`, None where it cannot be one.
    """

    text: bytes
    row: bytes
    datum: bytes
    key: bytes = b""
    default: str | None = None


@dataclass(frozen=True)
class SqlType:
    """A column's type; `in_key` tells whether it can be in a primary key."""

    fields: Json
    make: Callable[[random.Random], Value]
    in_key: bool = True

    @property
    def is_text(self) -> bool:
        """Whether the type has a collation, so that a clustered key may store only a sort key."""
        return bool(self.fields["Charset"] == "utf8mb4" and self.fields["Tp"] in TEXTS)


TEXTS = (VARCHAR, TINY_TEXT, MEDIUM_TEXT, LONG_TEXT, TEXT, CHAR)


def random_type(rng: random.Random) -> SqlType:
    return rng.choice(MAKERS)(rng)


def _type(
    kind: int,
    make: Callable[[random.Random], Value],
    length: int = -1,
    decimals: int = -1,
    *,
    flags: int = 0,
    charset: str = "binary",
    names: list[str] | None = None,
    in_key: bool = True,
) -> SqlType:
    fields = {
        "Tp": kind,
        "Flag": flags,
        "Flen": length,
        "Decimal": decimals,
        "Charset": charset,
        "Collate": charset if charset == "binary" else f"{charset}_bin",
        "Elems": names,
    }
    return SqlType(fields, make, in_key)


def signed(value: int, text: bytes | None = None, default: str | None = None) -> Value:
    size = next(size for size in (1, 2, 4, 8) if -(1 << 8 * size - 1) <= value < 1 << 8 * size - 1)
    text = b"%d" % value if text is None else text
    row = value.to_bytes(size, "little", signed=True)
    zigzag = varint(2 * value if value >= 0 else -2 * value - 1)
    return Value(text, row, b"\x08" + zigzag, b"\x03" + number(value), default or text.decode())


def unsigned(value: int, text: bytes | None = None, default: str | None = "") -> Value:
    size = next(size for size in (1, 2, 4, 8) if value < 1 << 8 * size)
    text = b"%d" % value if text is None else text
    default = text.decode() if default == "" else default
    row, key = value.to_bytes(size, "little"), struct.pack(">Q", value)
    return Value(text, row, b"\x09" + varint(value), b"\x04" + key, default)


def text_value(data: bytes, default: str | None = None) -> Value:
    size = varint(2 * len(data))
    return Value(data, data, b"\x02" + size + data, b"\x01" + eb(data), default)


def _whole(rng: random.Random) -> SqlType:
    kind = rng.choice([*WIDTHS])
    top = 1 << WIDTHS[kind]
    if rng.random() < 0.4:
        edges = (0, 1, 127, 128, 255, 256, top // 2, top - 1)

        def natural(rng: random.Random) -> Value:
            return unsigned(rng.choice((rng.randrange(top), rng.choice(edges) % top)))

        return _type(kind, natural, WIDTHS[kind] // 3, 0, flags=UNSIGNED)
    low = -top // 2
    edges = (0, -1, 1, 127, -128, 128, -129, low, -low - 1)

    def make(rng: random.Random) -> Value:
        value = rng.choice((rng.randrange(low, -low), rng.choice(edges)))
        return signed(value if low <= value < -low else 0)

    return _type(kind, make, WIDTHS[kind] // 3, 0)


def _year(rng: random.Random) -> SqlType:
    def make(rng: random.Random) -> Value:
        year = rng.choice((0, 1901, 2155, rng.randrange(1901, 2156)))
        return signed(year, b"%04d" % year)

    return _type(YEAR, make, 4, 0, flags=UNSIGNED)


def _real(rng: random.Random) -> SqlType:
    is_single = rng.random() < 0.5
    largest = 38 if is_single else 307

    def make(rng: random.Random) -> Value:
        value = rng.choice(
            (
                rng.uniform(-10, 10) * 10.0 ** rng.randrange(-largest + 7, largest),
                round(rng.uniform(-1e6, 1e6), rng.randrange(5)),
                rng.uniform(-9, 9) * 10.0 ** rng.randrange(13, 17),
                rng.choice((0.0, 1.0, -0.5, 1e15, 1e-15, 1e14, 123456789.0, 16777216.0)),
            )
        )
        value = (single(value) if is_single else value) or 0.0
        bits = int.from_bytes(struct.pack(">d", value), "big")
        stored = (bits ^ (1 << 64) - 1 if value < 0 else bits + (1 << 63)).to_bytes(8, "big")
        shown = shown_real(value, is_single=is_single).encode()
        return Value(shown, stored, b"\x05" + stored, b"\x05" + stored, repr(value))

    return _type(FLOAT if is_single else DOUBLE, make, 12 if is_single else 22)


def _decimal(rng: random.Random) -> SqlType:
    precision = rng.choice((1, 5, 9, 10, 18, 19, 38, 65, rng.randint(1, 65)))
    scale = rng.choice((0, 2, rng.randint(0, 30), precision))
    scale = min(scale, precision, 30)

    def make(rng: random.Random) -> Value:
        digits = rng.choice((0, 1, precision // 2, precision))
        unscaled = rng.choice((-1, 1)) * rng.randrange(10**digits)
        shown = str(abs(unscaled)).rjust(scale + 1, "0")
        shown = f"{shown[: len(shown) - scale]}.{shown[len(shown) - scale :]}".rstrip(".")
        shown = f"-{shown}" if unscaled < 0 else shown
        stored = bytes([precision, scale]) + _decimal_digits(unscaled, precision, scale)
        return Value(shown.encode(), stored, b"\x06" + stored, b"\x06" + stored, shown)

    return _type(DECIMAL, make, precision, scale)


def _decimal_digits(unscaled: int, precision: int, scale: int) -> bytes:
    digits = str(abs(unscaled)).rjust(precision, "0")
    whole, fraction = digits[: precision - scale], digits[precision - scale :]
    first = len(whole) % 9
    groups = [whole[:first], *(whole[at : at + 9] for at in range(first, len(whole), 9))]
    groups += [fraction[at : at + 9] for at in range(0, len(fraction), 9)]
    stored = b"".join(
        int(group).to_bytes((0, 1, 1, 2, 2, 3, 3, 4, 4, 4)[len(group)], "big")
        for group in groups
        if group
    )
    flipped = bytes(255 - each for each in stored) if unscaled < 0 else stored
    return bytes([flipped[0] ^ 128]) + flipped[1:]


def _moment(rng: random.Random) -> SqlType:
    kind, places = rng.choice((DATE, DATETIME, TIMESTAMP)), rng.choice((0, 0, 1, 3, 5, 6))
    places = 0 if kind == DATE else places

    def make(rng: random.Random) -> Value:
        year, month, day = rng.randrange(10000), rng.randrange(13), rng.randrange(32)
        hour, minute, second = rng.randrange(24), rng.randrange(60), rng.randrange(60)
        micros = rng.randrange(10**places) * 10 ** (6 - places)
        if rng.random() < 0.1:
            year = month = day = hour = minute = second = micros = 0
        shown = f"{year:04}-{month:02}-{day:02}"
        if kind == DATE:
            hour = minute = second = 0
        else:
            shown += f" {hour:02}:{minute:02}:{second:02}"
            shown += f".{micros:06}"[: places + 1] if places else ""
        parts = ((year * 13 + month, 18), (day, 5), (hour, 5), (minute, 6), (second, 6))
        bits = "".join(f"{part:0{width}b}" for part, width in parts) + f"{micros:024b}"
        return unsigned(int(bits, 2), shown.encode())

    return _type(kind, make, 10 if kind == DATE else 19 + places + (places > 0), places)


def _time(rng: random.Random) -> SqlType:
    places = rng.choice((0, 0, 2, 3, 6))

    def make(rng: random.Random) -> Value:
        hour = rng.choice((0, rng.randrange(24), rng.randrange(839)))
        minute, second = rng.randrange(60), rng.randrange(60)
        fraction = rng.randrange(10**places)
        shown = f"{hour:02}:{minute:02}:{second:02}" + (f".{fraction:0{places}}" if places else "")
        whole = ((hour * 60 + minute) * 60 + second) * 10**9 + fraction * 10 ** (9 - places)
        if whole and rng.random() < 0.5:
            whole, shown = -whole, f"-{shown}"
        made = signed(whole, shown.encode())
        return Value(made.text, made.row, made.datum, b"\x07" + number(whole), made.default)

    return _type(TIME, make, 10 + places + (places > 0), places)


def _bit(rng: random.Random) -> SqlType:
    width = rng.choice((1, 8, 9, 63, 64, rng.randint(1, 64)))

    def make(rng: random.Random) -> Value:
        value = rng.choice((0, 1, (1 << width) - 1, rng.getrandbits(width)))
        shown = value.to_bytes((width + 7) // 8, "big")
        return unsigned(value, shown, base64.b64encode(shown).decode())

    return _type(BIT, make, width, 0, flags=UNSIGNED)


def _names(rng: random.Random, most: int) -> list[str]:
    words = ("a", "ü", "d'e", "z w", "中", "😀")
    return [f"{rng.choice(words)}{each}" for each in range(rng.randint(1, most))]


def _enum(rng: random.Random) -> SqlType:
    names = _names(rng, rng.choice((3, 300)))

    def make(rng: random.Random) -> Value:
        place = rng.randint(0, len(names))  # 0 is what no name fitted
        return unsigned(place, ["", *names][place].encode())

    return _type(ENUM, make, charset="utf8mb4", names=names)


def _set(rng: random.Random) -> SqlType:
    names = _names(rng, rng.choice((3, 64)))

    def make(rng: random.Random) -> Value:
        chosen = rng.choice((0, (1 << len(names)) - 1, rng.getrandbits(len(names))))
        shown = ",".join(name for place, name in enumerate(names) if chosen & 1 << place)
        return unsigned(chosen, shown.encode())

    return _type(SET, make, charset="utf8mb4", names=names)


def _text(rng: random.Random) -> SqlType:
    kind = rng.choice(TEXTS)

    def make(rng: random.Random) -> Value:
        text = "".join(rng.choices(LETTERS, k=rng.choice((0, 1, 7, 8, 9, 30, 200))))
        text = text.rstrip(" ") if kind == CHAR else text
        return text_value(text.encode(), text)

    return _type(kind, make, 200, charset="utf8mb4", in_key=kind in (VARCHAR, CHAR))


def _binary(rng: random.Random) -> SqlType:
    kind, length = rng.choice(TEXTS), rng.choice((1, 16, 200))

    def make(rng: random.Random) -> Value:
        data = rng.randbytes(length if kind == CHAR else rng.randint(0, length))
        return text_value(data, data.decode() if data.isascii() else None)

    return _type(kind, make, length, in_key=kind in (VARCHAR, CHAR))


def _json(rng: random.Random) -> SqlType:
    def make(rng: random.Random) -> Value:
        document = random_document(rng)
        shown, stored = shown_json(document), stored_json(document)
        return Value(shown.encode(), stored, b"\x0a" + stored)

    return _type(JSON, make, charset="binary", in_key=False)


def _vector(rng: random.Random) -> SqlType:
    def make(rng: random.Random) -> Value:
        numbers = [single(rng.uniform(-9, 9) * 10.0 ** rng.randrange(-9, 20)) for _ in range(5)]
        numbers = numbers[: rng.randrange(6)]
        stored = struct.pack(f"<I{len(numbers)}f", len(numbers), *numbers)
        shown = ",".join(_plain(each) for each in numbers)
        return Value(f"[{shown}]".encode(), stored, b"\x14" + stored, b"", f"[{shown}]")

    return _type(VECTOR, make, in_key=False)


def _plain(value: float) -> str:
    digits, exponent = digits_of(value, is_single=True)
    return f"{'-' if value < 0 else ''}{Decimal(f'{digits}e{exponent - len(digits) + 1}'):f}"


MAKERS = (
    *(_whole, _whole, _year, _real, _real, _decimal, _decimal, _moment, _moment, _time),
    *(_bit, _enum, _set, _text, _text, _binary, _json, _vector),
)
