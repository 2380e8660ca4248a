"""Runs `bkctl restore` and kills it at a chosen file operation.

    python -m tests.restore.killed MOMENT restore ARGUMENT...

The file operations that the restore and its subprocesses perform next to the target are counted:
open, link, rename, remove, mkdir, and the lookup of the function that exchanges two directories.
The restore is killed at operation number MOMENT. If it finishes first, it prints the number of
operations to stderr. All files are fetched rather than hard-linked, as if the repository were
remote.
"""

from __future__ import annotations

import os
import signal
import sys
from multiprocessing.sharedctypes import RawValue
from typing import Any

from bkctl.__main__ import main
from bkctl.restore.directory import run as restore

_EVENTS = frozenset({"open", "os.link", "os.rename", "os.remove", "os.mkdir", "ctypes.dlsym"})


def run(moment: int) -> None:
    """Run the command in `sys.argv`, and kill this process at file operation number `moment`."""
    run_id, count = os.getpid(), RawValue("i")

    def watch(event: str, args: tuple[Any, ...]) -> None:
        if event in _EVENTS and (".bkctl-tmp-" in str(args[0]) or args[1:] == ("renameat2",)):
            count.value += 1
            if count.value == moment:
                os.kill(run_id, signal.SIGKILL)

    restore._local_root = lambda spec: None
    sys.addaudithook(watch)
    try:
        main()
    finally:
        sys.stderr.write(f"moments {count.value}\n")


if __name__ == "__main__":
    run(int(sys.argv.pop(1)))
