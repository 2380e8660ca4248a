"""A slow reference formatter that finds the shortest text of a float by trial."""

from __future__ import annotations

import struct
from decimal import Decimal


def single(number: float) -> float:
    """Round a number to the nearest 32-bit float."""
    (nearest,) = struct.unpack("<f", struct.pack("<f", number))
    return float(nearest)


def digits_of(number: float, *, is_single: bool = False) -> tuple[str, int]:
    """Return the shortest digits that identify a float, and the first digit's decimal exponent."""
    for more in range(17):
        shown = f"{number:.{more}e}"
        if (single(float(shown)) if is_single else float(shown)) == number:
            break
    mantissa, exponent = shown.lstrip("-").split("e")
    return mantissa.replace(".", "").rstrip("0") or "0", int(exponent)


def shown_real(number: float, *, is_single: bool = False) -> str:
    """Format a FLOAT or DOUBLE as TiDB displays it, with an exponent if very large or small."""
    if not number:
        return "0"
    digits, exponent = digits_of(number, is_single=is_single)
    sign, size = "-" if number < 0 else "", abs(number)
    least, most = (single(1e-15), single(1e15)) if is_single else (1e-15, 1e15)
    if least <= size < most:
        return f"{sign}{Decimal(f'{digits}e{exponent - len(digits) + 1}'):f}"
    if is_single:
        mantissa, power = f"{size:.5e}".split("e")
        digits, exponent = mantissa.replace(".", "").rstrip("0"), int(power)
    power = f"{'-' if exponent < 0 else ''}{abs(exponent):02}"
    return f"{sign}{digits[0]}{'.' if digits[1:] else ''}{digits[1:]}e{power}"
