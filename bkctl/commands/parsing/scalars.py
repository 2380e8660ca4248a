"""Convert simple option values without loading pydantic.

Typer converts values with pydantic, which takes longer to import than many commands take to run.
This module handles the common cases, and leaves unusual and invalid values to Typer.
"""

from __future__ import annotations

import os
import re
from enum import Enum
from pathlib import Path
from typing import Any

import typer

from bkctl.process.files.ownership import UntrustedError, resolve_links
from bkctl.ui.terminal import secrets
from bkctl.user_data import private

_TRUTHS = {"1": True, "true": True, "0": False, "false": False}
_MAX_DIGITS = 18
_PATH_METAVARS = frozenset({"PATH", "[PATH]...", "[NAME=]PATH", "FILE", "NAME|FILE", "DIR", "DB"})
_BACKUP_NAMES = frozenset(
    {"NAME", "[NAME]", "NAME...", "[NAME]...", "--name", "--schemas-backup", "--fill-from"}
)
"""The metavars of the arguments that name a backup, and the options that do."""
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")


def enable_fast_parsing(parameter: Any) -> Any:
    """Speed up how a Typer option or argument converts its value, and return the same object.

    bkctl's own code then converts simple types, such as strings and integers. Typer would import
    pydantic to do that, which slows down startup.
    """
    parameter.get_runtime_param = _FastCoercion
    if getattr(parameter, "multiple", False):
        parameter.split_envvar_value = _split_variable
    return parameter


def _split_variable(text: str) -> list[str]:
    """Split the environment variable of a repeatable option, such as BKCTL_DB, at whitespace.

    If the whole text is the path of an existing file or directory, it is one value, even with
    spaces.
    """
    return [text] if os.path.exists(text) else text.split()


class _FastCoercion:
    """A fast converter of command-line values to their declared types.

    Values that it cannot convert are passed to Typer's slower converter.
    """

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:
        """Convert the text of the command-line option or argument `param` to its declared type.

        Simple values are converted here, and all others by Typer. Raise `typer.BadParameter` if the
        value is invalid.
        """
        is_list = param.multiple or param.nargs == -1
        if value is None:
            return () if is_list else None
        info = param.type_descriptor.parameter_info
        kind = param.type_descriptor.annotation
        if kind is Path or param.metavar in _PATH_METAVARS:
            for each in value if isinstance(value, list | tuple) else [value]:
                _check_path(str(each), param, ctx)
        names = [param.metavar] if param.param_type_name == "argument" else param.opts
        if _BACKUP_NAMES.intersection(names) and "" in (value if is_list else [value]):
            raise typer.BadParameter(
                "the backup name is empty, as from an unset shell variable; specify a name",
                ctx,
                param,
            )
        if is_list and isinstance(value, list | tuple):
            (kind,) = kind.__args__
            found = [_convert(each, kind, info) for each in value]
            is_plain = None not in found
        else:
            found = _convert(value, kind, info)
            is_plain = found is not None
        if is_plain:
            return found
        try:
            return type(param).get_runtime_param(param).coerce(value, param=param, ctx=ctx)
        except typer.BadParameter as e:
            bad = value
            if is_list and isinstance(value, list | tuple):
                bad = next(each for each in value if _convert(each, kind, info) is None)
            e.message = _describe_invalid(bad, kind, info) or e.message
            raise


def _check_path(text: str, param: Any, ctx: Any) -> None:
    """Refuse a URL in place of a path, and a directory to write to behind an untrusted link."""
    typed = {each.partition("=")[0] for each in ctx.meta.get("bkctl.args", ())}
    if param.name == "to" and "--to" not in typed and typed & {"--pd", "--topology"}:
        return  # A restore into a cluster ignores this setting, which may be meant for `export`.
    # As in br, the master key of a log can be `local:///FILE`.
    if param.name != "log_master_key" and (found := _URL.match(text)):
        raise typer.BadParameter(f"it takes a local path, not a URL ({found[0]})", ctx, param)
    if (
        {"--db", "more"} & {*param.opts}
        and secrets.mask(text) == "***"
        and not os.path.exists(text)
    ):
        raise typer.BadParameter("it looks like an encryption key, not like a store", ctx, param)
    if param.name in ("to", "work_dir"):
        try:
            resolve_links(Path(text))
        except UntrustedError as e:
            raise typer.BadParameter(f"{e.strerror}; specify the real path", ctx, param) from None
        except (OSError, ValueError):
            return  # The command explains why it cannot use the directory.


def _convert(value: Any, kind: Any, info: Any) -> Any:
    """Convert a command-line value to `kind`, the type that its option is declared with.

    Return None if the type is not supported here or the value is invalid. The caller then falls
    back to Typer's own conversion.
    """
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
        # Leave an unreadable path to Typer, which reports the error.
        return Path(value) if os.access(value, os.R_OK) or not os.path.exists(value) else None
    return None


def _describe_invalid(value: Any, kind: Any, info: Any) -> str:
    """Return an error message for an invalid choice, boolean or integer option value.

    For other types, return an empty string, so that Typer's own message is used.
    """
    quoted_value = private(ascii(str(value)[:60]))
    if isinstance(kind, type) and issubclass(kind, Enum):
        return f"{quoted_value} is not one of {', '.join(str(each.value) for each in kind)}"
    if kind is bool:
        return f"{quoted_value} is neither true nor false"
    if kind is int:
        most = " or more" if info.max is None else f" to {info.max}"
        limits = "" if info.min is None else f" ({info.min}{most})"
        return f"{quoted_value} is not a valid integer{limits}"
    return ""


def _number(value: Any, info: Any) -> int | None:
    text = str(value)
    if not (text.isascii() and text.isdecimal()) or len(text) > _MAX_DIGITS:
        return None
    is_low = info.min is not None and int(text) < info.min
    is_high = info.max is not None and int(text) > info.max
    return None if is_low or is_high else int(text)
