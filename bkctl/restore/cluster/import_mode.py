"""Pauses PD's schedulers and switches TiKV to import mode for the duration of a restore."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from bkctl.process import interrupts
from bkctl.repository.backupmeta.key_set import KeyRange
from bkctl.security import Tls
from bkctl.tikv.importing import import_mode
from bkctl.tikv.schedulers import paused_schedulers
from bkctl.tikv.tikv import StoreClient


@contextmanager
def undisturbed(
    stores: StoreClient,
    urls: str,
    tls: Tls | None,
    windows: Sequence[KeyRange],
    warn: Callable[[str], None],
) -> Iterator[None]:
    """Pause PD's schedulers and put the TiKV stores in import mode during a `with` block.

    `windows` are the key ranges to be restored, and `urls` are the addresses of PD. On exit, both
    changes are undone; signals such as Ctrl-C cannot interrupt that.
    """
    first = windows[0].start_key if windows else b""
    last = windows[-1].end_key if windows else b""
    with ExitStack() as stack:
        stack.enter_context(paused_schedulers(urls, len(stores.pd.stores()), warn, tls))
        stack.enter_context(import_mode(stores, first, last, warn))
        try:
            yield
        finally:
            with interrupts.handled_by(lambda signum, frame: None):
                stack.close()
