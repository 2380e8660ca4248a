"""Run bkctl, and write the figures of its main process to the file in the first argument."""

import atexit
import json
import os
import re
import sys
import threading
import time
from collections import Counter
from pathlib import Path


def measure(path):
    import grpc._channel
    import requests

    from bkctl.process import progress, watchdog

    figures, now, lock = Counter(), Counter(), threading.Lock()

    def count(owner, name, *, waits):
        plain = getattr(owner, name)

        def counted(*arguments, **options):
            # The scan does not wait for the early checksums, which must not count as progress.
            is_awaited = not threading.current_thread().name.startswith("early_")
            with lock:
                figures["requests"] += 1
                figures["in_sequence"] += waits and not now["open"]
                now["open"] += 1
                now["unnoticed"] *= now["steps"] == progress.steps()
                now["unnoticed"] += is_awaited
                now["steps"] = progress.steps()
                figures["unnoticed"] = max(figures["unnoticed"], now["unnoticed"])
            try:
                answer = plain(*arguments, **options)
            finally:
                with lock:
                    now["open"] -= 1
            if re.search(r"(report\.json|backupmeta).*alt=media", getattr(answer, "url", "")):
                figures["metadata"] += int(answer.headers["Content-Length"])
            return answer

        setattr(owner, name, counted)

    count(requests.adapters.HTTPAdapter, "send", waits=True)
    count(grpc._channel._UnaryUnaryMultiCallable, "__call__", waits=True)
    count(grpc._channel._UnaryUnaryMultiCallable, "future", waits=False)
    look = watchdog.Watchdog.look

    def looked(self, signals, *, has_progressed):
        if has_progressed:
            now["progressed"] = time.monotonic()
        figures["stalled"] = max(figures["stalled"], time.monotonic() - now["progressed"])
        return look(self, signals, has_progressed=has_progressed)

    watchdog.Watchdog.look, now["progressed"] = looked, time.monotonic()

    @atexit.register
    def save():
        peak = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
        path.write_text(
            json.dumps({**figures, "memory": int(peak[1]) >> 10, "cpu": time.process_time()})
        )


if __name__ == "__main__":
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    from bkctl.__main__ import main

    measure(Path(sys.argv.pop(1)))
    main()
