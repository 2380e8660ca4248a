"""Where the program starts, for `bkctl` as for `python -m bkctl`.

Worker processes import this module again, so it imports nothing but what is built in.
"""

import atexit
import gc
import os
import sys

from bkctl.process import interrupts


def main() -> None:
    """Run the command line; never returns, the exit code says how it went."""
    interrupts.end_at_once()
    # Numpy's algebra is not used; its threads would cost each process a tenth of a second.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Arrow's allocator would start a thread, and then no worker could be forked.
    os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")
    # Where gRPC is loaded it would look after forks, and say so on stderr; none of ours uses it.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Loading makes 80,000 objects and no garbage to look for among them.
    gc.set_threshold(200_000)
    try:
        from bkctl.cli import app

        app(prog_name="bkctl")
    finally:
        interrupts.settle()
        interrupts.deafen()
        # The system takes it all back at once; nothing is to be looked through for that.
        gc.freeze()
        if processes := sys.modules.get("bkctl.process.processes"):
            processes.end_all()


def program() -> None:
    """Run it as all that a process does: Python is spared taking 500 modules apart at the end."""
    codes: list[int] = []
    # What is registered first runs last, and all threads have ended by then.
    atexit.register(_leave, codes)
    try:
        main()
    except SystemExit as e:
        if isinstance(e.code, int):
            codes.append(e.code)
        raise


def _leave(codes: list[int]) -> None:
    try:
        for stream in filter(None, (sys.stdout, sys.stderr)):
            stream.flush()
    except (OSError, ValueError):
        return  # Python's own end tells of it
    if codes:
        os._exit(codes[0])


if __name__ == "__main__":
    program()
