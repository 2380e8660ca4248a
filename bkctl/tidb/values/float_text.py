"""Formats floating-point numbers with the fewest digits that identify them.

Numbers with few digits are formatted in vectorized batches; Python formats the rest one by one.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from bkctl.codec.strings import I64, ByteStrings, Mask
from bkctl.tidb.values.int_text import number_texts

Reals = npt.NDArray[np.floating]

_LEAST_PLAIN, _MOST_PLAIN = 1e-15, 1e15
_MOST_PLACES = 12
_MOST, _MOST_SINGLE = 1e15, float(1 << 24)
_LARGEST_SINGLE = float(np.finfo(np.float32).max)
_BEHIND_SINGLE, _HALF_OF_SINGLE = np.uint64((1 << 29) - 1), np.uint64(1 << 28)
_POWERS = 10 ** np.arange(_MOST_PLACES + 1, dtype=np.int64)
_SCALES = _POWERS.astype(np.float64)
_FIRST_PLACES = (_SCALES[1:] * 2.0 ** (np.arange(256)[:, None] - 150) < 1).sum(axis=1)
"""By a FLOAT's exponent, the most places whose step exceeds the distance to the next FLOAT."""


def plain_texts(numbers: Reals) -> ByteStrings:
    """Format an array of floats as decimal text without exponents.

    A float32 array is formatted with the precision of FLOAT, and a float64 array with that of
    DOUBLE.
    """
    formatted, others = _short_texts(numbers)
    return _replaced(formatted, others, map(positional, _written(numbers[others])))


def sql_texts(numbers: Reals, *, is_rounded: bool) -> ByteStrings:
    """Format floats as SQL does, with exponents for very large and very small numbers.

    With `is_rounded`, numbers with an exponent have six digits. Otherwise, a server reads each text
    as the same number. NaN and infinity become 0.
    """
    formatted, others = _short_texts(numbers)
    numbers = numbers[others]
    sizes, kind = np.abs(numbers), numbers.dtype.type
    is_plain = (sizes >= kind(_LEAST_PLAIN)) & (sizes < kind(_MOST_PLAIN)) | (sizes == 0)
    texts, written = [], _written(numbers) if is_rounded else _loadable(numbers)
    for number, text, has_no_exponent in zip(
        numbers.tolist(), written, is_plain.tolist(), strict=True
    ):
        if has_no_exponent:
            texts.append(positional(text))
        elif not np.isfinite(number):
            texts.append("0")
        else:
            mantissa, exponent = scientific(f"{number:.5e}" if is_rounded else text)
            texts.append(f"{mantissa}e{'-' if exponent < 0 else ''}{abs(exponent):02}")
    return _replaced(formatted, others, texts)


def _written(numbers: Reals) -> Iterable[str]:
    """Return Python's shortest representation of each number."""
    is_single = numbers.dtype == np.float32
    return numbers.astype("U32").tolist() if is_single else map(repr, numbers.tolist())


def _loadable(numbers: Reals) -> list[str]:
    """Return short texts that a server, which first parses a FLOAT as a DOUBLE, reads unchanged.

    It would reject the shortest text of the largest FLOAT, and round 7.038531e-26 to a neighbor.
    """
    texts = list(_written(numbers))
    if numbers.dtype == np.float32:
        parsed = np.array(list(map(float, texts)))
        is_changed = (parsed.astype(np.float32) != numbers) | (np.abs(parsed) > _LARGEST_SINGLE)
        for place in np.flatnonzero(is_changed).tolist():
            texts[place] = repr(float(numbers[place]))
    return texts


def _replaced(formatted: ByteStrings, places: I64, texts: Iterable[str]) -> ByteStrings:
    """Return `formatted` with the strings at the indexes `places` replaced by `texts`."""
    if not len(places):
        return formatted
    others = ByteStrings.of([text.encode() for text in texts])
    formatted.starts[places], formatted.lengths[places] = (
        others.starts + len(formatted.data),
        others.lengths,
    )
    return ByteStrings(
        np.concatenate((formatted.data, others.data)), formatted.starts, formatted.lengths
    )


def _short_texts(numbers: Reals) -> tuple[ByteStrings, I64]:
    """Quickly format the floats that have few digits, such as 1.25, as text.

    Return one string per float, and the indexes of the floats that had too many digits. The strings
    at those indexes are wrong; the caller must format these floats in another way.
    """
    shorten = _short_singles if numbers.dtype == np.float32 else _short_doubles
    integer, places = shorten(np.abs(numbers))
    others = np.flatnonzero(places < 0)
    places[others] = 0
    powers = _POWERS[places]
    above = integer // powers
    fraction = (integer - above * powers) * _POWERS[places.max(initial=0) - places]
    return number_texts(above.view(np.uint64), np.signbit(numbers), fraction, places), others


def _short_doubles(sizes: Reals) -> tuple[I64, I64]:
    """Convert non-negative DOUBLEs to fixed-point form: 1.25 becomes 125 with 2 decimal places.

    Return an array of the integers and an array of their decimal places. A float that has too many
    digits for this form gets -1 decimal places.
    """
    found, places = np.zeros(len(sizes), np.int64), np.full(len(sizes), -1)
    # Larger numbers are printed with zeros in place of their last digits.
    is_open = sizes < _MOST
    exact = np.where(is_open, sizes, 0)
    for place in range(_MOST_PLACES + 1):
        # 15 significant digits identify a DOUBLE uniquely.
        integer = np.rint(exact * 10.0**place)
        is_same = (integer / 10.0**place == sizes) & (integer < _MOST) & is_open
        np.copyto(places, place, where=is_same)
        np.copyto(found, integer, where=is_same, casting="unsafe")
        is_open ^= is_same
        if not is_open.any():
            break
    return found, places


def _short_singles(sizes: Reals) -> tuple[I64, I64]:
    """Convert non-negative FLOATs to fixed-point form, as `_short_doubles` does.

    The search starts with the most places at which only one decimal can round to the FLOAT. If that
    one does, any shorter text is the same without its trailing zeros.
    """
    is_small = sizes < _MOST_SINGLE
    sizes = np.where(is_small, sizes, np.float32(0))
    places = _FIRST_PLACES.take(sizes.view(np.uint32) >> 23)
    found, is_same = _scaled_singles(sizes, places)
    round_ones = np.flatnonzero(is_same & (np.rint(found / 10) * 10 == found))
    integer, own = found[round_ones], places[round_ones]
    for zeros in (8, 4, 2, 1):
        shorter = np.rint(integer / 10.0**zeros)
        has_zeros = (shorter * 10.0**zeros == integer) & (own >= zeros)
        integer, own = np.where(has_zeros, shorter, integer), own - zeros * has_zeros
    found[round_ones], places[round_ones] = integer, own
    longer = np.flatnonzero(~is_same)
    while len(longer):
        is_last = places[longer] == _MOST_PLACES
        is_small[longer[is_last]] = False
        longer = longer[~is_last]
        places[longer] = own = places[longer] + 1
        found[longer], is_same = _scaled_singles(sizes[longer], own)
        longer = longer[~is_same]
    places[~is_small], found[~is_small] = -1, 0
    return found.astype(np.int64), places


def _scaled_singles(sizes: Reals, places: I64) -> tuple[Reals, Mask]:
    """Round FLOATs to `places`; return the digits, and whether they are read as the same FLOAT."""
    scales = _SCALES.take(places)
    integer = np.rint(sizes * scales)  # Scaling a FLOAT is exact.
    again = integer / scales
    is_same = again.astype(np.float32) == sizes
    return integer, is_same & ((again.view(np.uint64) & _BEHIND_SINGLE) != _HALF_OF_SINGLE)


def positional(formatted: str) -> str:
    """Rewrite the `repr` of a float without an exponent and without a trailing `.0`."""
    mantissa, _, exponent = formatted.partition("e")
    if not exponent:
        return mantissa.removesuffix(".0")
    sign, digits, point = _digits(formatted)
    if point <= 0:
        return f"{sign}0.{'0' * -point}{digits}"
    if point >= len(digits):
        return f"{sign}{digits.ljust(point, '0')}"
    return f"{sign}{digits[:point]}.{digits[point:]}"


def scientific(formatted: str) -> tuple[str, int]:
    """Convert a float's text to a mantissa and an exponent: "1250.0" gives ("1.25", 3).

    `formatted` is the float's `repr`. It must not have leading zeros, as "0.05" does.
    """
    sign, digits, point = _digits(formatted)
    return f"{sign}{digits[0]}.{digits[1:]}".removesuffix("."), point - 1


def _digits(formatted: str) -> tuple[str, str, int]:
    """Split a float's `repr` into its sign, its digits, and the number of digits before the point.

    Trailing zeros are dropped from the digits. For example, "-1250.0" gives ("-", "125", 4).
    """
    mantissa, _, exponent = formatted.partition("e")
    integer, _, fraction = mantissa.lstrip("-").partition(".")
    digits = (integer + fraction).rstrip("0")
    return "-" if mantissa.startswith("-") else "", digits, len(integer) + int(exponent or 0)
