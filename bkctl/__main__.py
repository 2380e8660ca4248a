"""Start the program, for both `bkctl` and `python -m bkctl`.

Worker processes import this module again, so its top-level imports must stay cheap.
"""

import atexit
import gc
import os
import sys

from bkctl.process import interrupts
from bkctl.process.host import streams
from bkctl.process.host.open_files import raise_open_file_limit
from bkctl.process.host.surroundings import name_unknown_user, trim_variables


def main() -> None:
    """Run the command line and exit with the command's exit code."""
    interrupts.end_at_once()
    raise_open_file_limit()
    name_unknown_user()
    trim_variables()
    # NumPy's linear algebra is unused, and starting its threads costs 0.1 s per process.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Arrow's allocator would start a thread, which makes forking workers unsafe.
    os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")
    # Arrow's allocator would keep its own freed memory, in addition to that of NumPy's heap.
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    # gRPC's fork handlers write to stderr, and workers that use it are forked before its first use.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # Imports create 80,000 objects and no garbage, so collecting during them is wasted time.
    gc.set_threshold(200_000)
    try:
        if sys.argv[1:2] == ["__worker"]:  # started over SSH by a command with --topology
            from bkctl.remote.topology import host_worker

            sys.exit(host_worker.main(sys.argv[2:]))
        from bkctl.cli import app
        from bkctl.process.watchdog import WATCHDOG

        streams.protect()
        WATCHDOG.start()
        app(prog_name="bkctl")
    finally:
        interrupts.settle()
        interrupts.ignore_signals()
        # The operating system frees all memory at exit, so skip the final garbage collection.
        gc.freeze()
        if processes := sys.modules.get("bkctl.process.processes"):
            processes.end_all()


def program() -> None:
    """Run `main`, then exit the process without the slow teardown of some 500 modules."""
    codes: list[int] = []
    # The first registered handler runs last, after all threads have ended.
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
        return  # the normal interpreter shutdown reports the error
    if codes:
        os._exit(codes[0])


if __name__ == "__main__":
    program()
