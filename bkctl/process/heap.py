"""How a worker has the C library manage its memory: each batch asks for as much as the last."""

from __future__ import annotations

import ctypes
import mmap

from bkctl.process.shortage import is_memory_limited

# glibc's M_TRIM_THRESHOLD, M_TOP_PAD and M_MMAP_THRESHOLD (malloc.h), and bytes.
_KEPT = ((-1, 64 << 20), (-2, 16 << 20), (-3, 16 << 20))
# As much as any backup but a tiny one uses, in pieces that the library takes from its heap.
_PIECES, _PIECE = 4, 8 << 20


def keep_memory() -> None:
    """Let the C library keep what is freed; does nothing where it is not glibc.

    Otherwise it gives large pieces back, and the system clears them anew each time they are asked
    for.
    """
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):
        for setting, size in _KEPT:
            library.mallopt(setting, size)
        # Address space that is limited is not for what may never be used.
        if hasattr(mmap, "MADV_HUGEPAGE") and not is_memory_limited():
            _ask_for_huge_pages(library)


def _ask_for_huge_pages(library: ctypes.CDLL) -> None:
    """Have the beginning of the heap in pages of 2 MiB, where the system gives those on request.

    Columns are read all over their buffers: with small pages that takes 3 to 7 % longer.
    """
    library.malloc.restype = ctypes.c_void_p
    pieces = list(filter(None, [library.malloc(ctypes.c_size_t(_PIECE)) for _ in range(_PIECES)]))
    for piece in pieces:
        first, size = piece - piece % mmap.PAGESIZE, _PIECE + mmap.PAGESIZE
        library.madvise(ctypes.c_void_p(first), ctypes.c_size_t(size), mmap.MADV_HUGEPAGE)
    for piece in pieces:
        library.free(ctypes.c_void_p(piece))
