"""A request handler for the tests of subprocesses."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from typing import Any

from bkctl.errors import CorruptionError


class Handler:
    """A subprocess request handler that answers, fails, hangs or kills itself on request."""

    def __call__(self, request: Any) -> Iterator[Any]:
        if request == "pid":
            yield os.getpid()
        elif request == "damaged":
            yield 1
            raise CorruptionError("f.sst: is damaged")
        elif request == "starve a thread":
            threading.Thread(target=self._starve).start()
            signal.pause()
        elif request == "hang":
            signal.pause()
        elif isinstance(request, int):
            yield from range(request)
        else:
            os.kill(os.getpid(), getattr(signal, request))

    def _starve(self) -> None:
        raise MemoryError
