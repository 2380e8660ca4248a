"""Write commands that a user can paste into a shell."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence

from bkctl.user_data import private, unmarked


def shell_command(arguments: Sequence[str], program: str = "bkctl") -> str:
    """Return a command line that a shell splits into `program` and `arguments`."""
    return " ".join([program, *map(_quoted, arguments)])


def _quoted(argument: str) -> str:
    if (plain := unmarked(argument)) != argument:
        return private(_quoted(plain))
    if argument.isprintable():
        return shlex.quote(argument)
    # Output escapes such characters, so they must be in a form that the shell converts back.
    escaped = (
        chr(byte) if 32 <= byte < 127 and byte not in b"'\\" else f"\\{byte:03o}"
        for byte in os.fsencode(argument)
    )
    return f"$'{''.join(escaped)}'"
