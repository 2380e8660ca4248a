"""Tunes the C library's allocator so that worker processes reuse freed memory.

This is faster, because every batch of records needs about the same amount of memory.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
from collections.abc import Iterator
from functools import cache

from bkctl.process.shortage import is_memory_limited

# glibc's M_TRIM_THRESHOLD, M_TOP_PAD and M_MMAP_THRESHOLD (malloc.h), with values in bytes.
_KEPT = ((-1, 64 << 20), (-2, 16 << 20), (-3, 16 << 20))
# M_ARENA_MAX. Each background thread would otherwise keep freed memory in a heap of its own.
_ONE_HEAP = (-8, 1)
# M_MMAP_THRESHOLD, once the heap is not to grow any more.
_SEPARATE = (-3, 256 << 10)
# The memory that all but tiny backups use, in chunks small enough to come from the heap.
_PIECES, _PIECE = 4, 8 << 20
# glibc adapts its thresholds only to blocks of less than 32 MiB.
_LARGEST_REUSED = 31 << 20


def keep_memory() -> None:
    """Make glibc keep freed memory for reuse; do nothing with another C library.

    Otherwise glibc returns large blocks to the kernel, which zeroes them again on each allocation.
    """
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):
        for setting, size in (*_KEPT, _ONE_HEAP):
            library.mallopt(setting, size)
        # Do not spend a limited address space on memory that may never be used.
        if hasattr(mmap, "MADV_HUGEPAGE") and not is_memory_limited():
            _ask_for_huge_pages(library)


@contextlib.contextmanager
def reusing_large_blocks() -> Iterator[None]:
    """Make glibc keep freed allocations of many MiB for reuse until the `with` block ends.

    Unlike `keep_memory`, this suits a process that goes on to do other work.
    """
    library = ctypes.CDLL(None)
    if not hasattr(library, "malloc_trim"):
        yield
        return
    # glibc keeps twice as much free memory as the largest mapped block that was freed.
    library.malloc.restype = ctypes.c_void_p
    library.free(ctypes.c_void_p(library.malloc(ctypes.c_size_t(_LARGEST_REUSED))))
    try:
        yield
    finally:
        library.malloc_trim(ctypes.c_size_t(0))


@cache
def limit_growth() -> None:
    """Stop heap growth by making glibc use mmap for large allocations that do not fit the heap.

    Call this from work that fragments the heap, once the heap has reached its usual size. Such
    allocations are slower, but return to the kernel when they are freed.
    """
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):
        library.mallopt(*_SEPARATE)


def _ask_for_huge_pages(library: ctypes.CDLL) -> None:
    """Ask the kernel to use 2 MiB huge pages for the start of the heap, if it supports them.

    With normal pages, processing batches of records takes 3 to 7 % longer.
    """
    library.malloc.restype = ctypes.c_void_p
    pieces = list(filter(None, [library.malloc(ctypes.c_size_t(_PIECE)) for _ in range(_PIECES)]))
    for piece in pieces:
        first, size = piece - piece % mmap.PAGESIZE, _PIECE + mmap.PAGESIZE
        library.madvise(ctypes.c_void_p(first), ctypes.c_size_t(size), mmap.MADV_HUGEPAGE)
    for piece in pieces:
        library.free(ctypes.c_void_p(piece))
