"""Expand the paths that no shell has seen, such as those in a configuration file."""

from __future__ import annotations

import os
import re

from bkctl.errors import UsageError

_VARIABLE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})", re.ASCII)


def expand_path(text: str) -> str:
    """Expand a leading `~` and environment variables, unless the path starts with `./`.

    Raise UsageError if the user or a variable is unknown.
    """
    if text.startswith("./"):
        return text

    def value(found: re.Match[str]) -> str:
        name = found[1] or found[2]
        if not os.environ.get(name):
            raise UsageError(
                f"cannot expand the path {text!a}: the environment variable {name} is not set; "
                "write the path without it"
            )
        return os.environ[name]

    expanded = os.path.expanduser(text)
    if expanded.startswith("~"):
        raise UsageError(
            f"cannot expand the path {text!a}: the home directory is unknown; write it in full"
        )
    return _VARIABLE.sub(value, expanded)
