"""Shorten the delays between storage retries, in this process and in its workers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from bkctl.process import processes
from bkctl.storage.retry import RetryStorage

_DEFAULTS: dict[str, Any] = RetryStorage.__init__.__kwdefaults__


@contextmanager
def hurrying() -> Iterator[None]:
    """Divide the delays between storage retries by 50 within the block."""
    start, sleep = processes.start_shielded, _DEFAULTS["sleep"]

    def start_hurrying(
        target: Callable[..., None], args: tuple[Any, ...], name: str, **options: bool
    ) -> Any:
        return start(_hurried, (target, *args), name, **options)

    processes.start_shielded = start_hurrying
    _DEFAULTS["sleep"] = _nap
    try:
        yield
    finally:
        processes.start_shielded, _DEFAULTS["sleep"] = start, sleep


def _hurried(target: Callable[..., None], *args: Any) -> None:
    _DEFAULTS["sleep"] = _nap
    target(*args)


def _nap(seconds: float) -> None:
    time.sleep(seconds / 50)
