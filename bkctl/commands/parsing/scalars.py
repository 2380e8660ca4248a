"""What the values of options mean, where that is plain.

Typer has pydantic find it out, which takes longer to load than many a command to run. Here the
usual values are understood at once. All others are left to Typer, and so is saying what is wrong.
"""

from __future__ import annotations

import os
from enum import Enum
from pathlib import Path
from typing import Any

import typer

_TRUTHS = {"1": True, "true": True, "0": False, "false": False}
_MAX_DIGITS = 18


def understand(parameter: Any) -> Any:
    """Have a parameter of Typer's ask here first; gives the parameter."""
    parameter.get_runtime_param = _Plain
    if getattr(parameter, "multiple", False):
        parameter.split_envvar_value = _several
    return parameter


def _several(text: str) -> list[str]:
    """The values in a variable, with blanks between them; a path with blanks is one."""
    return [text] if os.path.exists(text) else text.split()


class _Plain:
    """Stands where Typer has what it calls a parameter's runtime coercion."""

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:
        """The value as the command gets it."""
        is_list = param.multiple or param.nargs == -1
        if value is None:
            return () if is_list else None
        info = param.type_descriptor.parameter_info
        kind = param.type_descriptor.annotation
        if is_list and isinstance(value, list | tuple):
            (kind,) = kind.__args__
            found = [_meaning(each, kind, info) for each in value]
            is_plain = None not in found
        else:
            found = _meaning(value, kind, info)
            is_plain = found is not None
        if is_plain:
            return found
        try:
            return type(param).get_runtime_param(param).coerce(value, param=param, ctx=ctx)
        except typer.BadParameter as e:
            bad = value
            if is_list and isinstance(value, list | tuple):
                bad = next(each for each in value if _meaning(each, kind, info) is None)
            e.message = _wrong(bad, kind, info) or e.message
            raise


def _meaning(value: Any, kind: Any, info: Any) -> Any:
    """What a value means for an option of a kind; None where that is not plain."""
    if info.parser is not None:
        return info.parser(value)
    if kind is str:
        return value if isinstance(value, str) else None
    if isinstance(kind, type) and issubclass(kind, Enum):
        return next((each for each in kind if value in (each, each.value)), None)
    if kind is bool:
        return value if isinstance(value, bool) else _TRUTHS.get(value)
    if kind is int:
        return _number(value, info)
    if kind is Path:
        # One that may not be read is complained of.
        return Path(value) if os.access(value, os.R_OK) or not os.path.exists(value) else None
    return None


def _wrong(value: Any, kind: Any, info: Any) -> str:
    """What is wrong with a value, where it can be said more plainly than Typer does."""
    shown = ascii(str(value)[:60])
    if isinstance(kind, type) and issubclass(kind, Enum):
        return f"{shown} is none of {', '.join(str(each.value) for each in kind)}"
    if kind is bool:
        return f"{shown} is neither true nor false"
    if kind is int:
        most = " or more" if info.max is None else f" to {info.max}"
        return f"{shown} is no whole number" + ("" if info.min is None else f", {info.min}{most}")
    return ""


def _number(value: Any, info: Any) -> int | None:
    text = str(value)
    if not (text.isascii() and text.isdecimal()) or len(text) > _MAX_DIGITS:
        return None
    is_low = info.min is not None and int(text) < info.min
    is_high = info.max is not None and int(text) > info.max
    return None if is_low or is_high else int(text)
