"""Tell `benchmark_meter.py` what a process of any version of bkctl does.

Python loads this file if its folder is in `PYTHONPATH`. It replaces no code, and only the functions
below become slower. Each event is a line `kind name amount` in the pipe `BENCHMARK_PIPE`.
"""

import os
import sys

STAGES = {
    "scan_ranges": "scan",
    "Confirmer.confirmed": "rest of the confirmation",
    "ChangeQuery.ask_rest": "totals",
    "Sample.compare": "sample",
    "Comparison.compare": "checksums",
}
READ = "LocalReader.read_at"
REQUESTS = "_UnaryUnaryMultiCallable._prepare", "_UnaryStreamMultiCallable.__call__"
PIPE, MACHINE = os.environ["BENCHMARK_PIPE"], os.environ["BENCHMARK_MACHINE"]
monitoring, TOOL = sys.monitoring, sys.monitoring.PROFILER_ID


def tell(kind, name, amount=1):
    # A forked worker closes the descriptors that it has inherited, so none stays open.
    pipe = os.open(PIPE, os.O_RDWR)
    os.write(pipe, f"{kind}\t{name}\t{amount}\n".encode())
    os.close(pipe)


def on_start(code, offset):
    name = code.co_qualname
    if name in REQUESTS:
        tell("request", sys._getframe(1).f_locals["self"]._method.decode().rpartition("/")[2])
        return None
    if name in STAGES or name == READ:
        monitoring.set_local_events(TOOL, code, monitoring.events.PY_RETURN)
    return tell("enter", STAGES[name]) if name in STAGES else monitoring.DISABLE


def on_return(code, offset, result):
    if code.co_qualname == READ:
        tell("read", MACHINE, len(result))
    else:
        tell("leave", STAGES[code.co_qualname])


monitoring.use_tool_id(TOOL, "benchmark")
monitoring.register_callback(TOOL, monitoring.events.PY_START, on_start)
monitoring.register_callback(TOOL, monitoring.events.PY_RETURN, on_return)
monitoring.set_events(TOOL, monitoring.events.PY_START)
