"""Measure the peak disk space that a directory takes while a command runs."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from pathlib import Path

_LEAST_PAUSE = 0.05
# Sampling takes at most this share of one core.
_LOAD = 0.05


class PeakSpace:
    """Samples the size of a directory until the `with` block ends; `peak` is the largest in bytes.

    Files that exist only between two samples, or have no name, are not seen.
    """

    def __init__(self, folder: Path) -> None:
        self._folder, self._is_done = folder, threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self.peak = 0

    def __enter__(self) -> PeakSpace:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._is_done.set()
        self._thread.join()
        self.sample()

    def sample(self) -> None:
        """Add up the files' blocks. Symbolic links do not count, and hard links count once."""
        blocks: dict[int, int] = {}
        folders = [str(self._folder)]
        while folders:
            # The command removes files and directories at any time.
            with contextlib.suppress(FileNotFoundError), os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
                    elif entry.is_file(follow_symlinks=False):
                        with contextlib.suppress(FileNotFoundError):
                            blocks[entry.inode()] = entry.stat(follow_symlinks=False).st_blocks
        self.peak = max(self.peak, 512 * sum(blocks.values()))

    def _watch(self) -> None:
        pause = _LEAST_PAUSE
        while not self._is_done.wait(pause):
            start = time.thread_time()
            self.sample()
            pause = max(_LEAST_PAUSE, (time.thread_time() - start) / _LOAD)
