"""Let libraries work with untidy variables, a nameless user and an unusable working directory.

A secret that was made with `echo` ends in a line break, containers run under any UID, and `sudo -u`
keeps a directory that the new user cannot enter.
"""

import os
import pwd
import re
import sys
from collections.abc import Sequence
from functools import cache
from typing import Any

_TRIMMED = re.compile(
    r"(AWS|AZURE|GOOGLE|GCE|CLOUDSDK)_\w+|NO_GCE_CHECK|(?i:(https?|all|no)_proxy)"
    r"|SSL_CERT_FILE|REQUESTS_CA_BUNDLE|BKCTL_TIDB_PASSWORD"
)
# Any 32 bytes are a valid key, and stored objects can be read only with exactly those.
_EXACT = "AZURE_ENCRYPTION_KEY"
_MAY_HAVE_SPACES = ("_SECRET", "_SECRET_ACCESS_KEY", "_PASSWORD")


def trim_variables() -> None:
    """Remove the white space around credentials and cloud settings; passwords keep their spaces.

    The clouds' libraries read the variables themselves, so the environment is corrected before it
    is read or sent to other hosts.
    """
    for name, value in list(os.environ.items()):
        if _TRIMMED.fullmatch(name) and name != _EXACT:
            os.environ[name] = value.strip("\r\n" if name.endswith(_MAY_HAVE_SPACES) else None)


def name_unknown_user() -> None:
    """Set LOGNAME and HOME if they are unset and the user database has no entry for the user."""
    if "LOGNAME" in os.environ and "HOME" in os.environ:
        return
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        os.environ.setdefault("LOGNAME", os.environ.get("USER") or str(os.getuid()))
        os.environ.setdefault("HOME", "/")  # as container runtimes do


def working_directory() -> str | None:
    """Return the working directory's path, or None if it was removed or cannot be entered."""
    try:
        path = os.getcwd()
    except OSError:
        return None
    return path if os.access(path, os.X_OK) else None


def inherit_working_directory() -> None:
    """Keep spawned processes from entering the working directory by its path, if that would fail.

    They inherit the directory anyway. Changing to another one would redirect relative paths.
    """
    if working_directory() is not None:
        return
    from multiprocessing import current_process, spawn

    def preparation_data(name: str) -> dict[str, Any]:
        key = current_process().authkey
        return {"name": name, "authkey": key, "sys_path": sys.path, "sys_argv": sys.argv}

    spawn.get_preparation_data = preparation_data


def with_safe_path(command: Sequence[str]) -> list[str]:
    """Keep a `python -c` command from importing from the working directory, such as /tmp."""
    return [command[0], "-P", *command[1:]]


@cache
def spawn_with_safe_path() -> None:
    """Apply `with_safe_path` to the processes that `multiprocessing` spawns."""
    from multiprocessing import util

    start = util.spawnv_passfds

    def start_safely(path: bytes, args: Any, passfds: Sequence[int]) -> int:
        safe: Any = with_safe_path(args)
        return start(path, safe, passfds)

    util.spawnv_passfds = start_safely
