"""`bkctl restore`, killed at a moment of its own choice.

    python -m tests.restore.killed MOMENT restore ARGUMENT...

Moments are counted over what the run and its helpers do with files beside the target: open, link,
rename, remove them, make folders, look for the function that exchanges two. At number MOMENT the
run is killed; a run that comes to its end says on stderr how many there were. No file is linked to
the repository: all are fetched, as if that were elsewhere.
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
    """Run what the arguments say, and be killed at `moment`."""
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
