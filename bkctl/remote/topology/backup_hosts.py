"""Decide for each backup whether the hosts of a cluster read it, or this machine does."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING

from bkctl.errors import BkctlError
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.verdict.notice import Notify, routine

if TYPE_CHECKING:
    from bkctl.remote.dask.host_pool import HostPool
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.backupmeta.meta import BackupFile
    from bkctl.repository.catalog.loaded_chain import LoadedBackup
    from bkctl.source.chain import PlannedChain
    from bkctl.storage.url import StorageSpec


class BackupHosts:
    """Workers on a cluster's hosts that read backup files in place of this machine.

    They start when they are first needed, and the caller must call `close`. A host that cannot read
    a storage is left out. If no host can, this machine does all further work.
    """

    def __init__(
        self,
        start: Callable[[], contextlib.AbstractContextManager[HostPool]],
        notify: Notify,
    ) -> None:
        """Store `start`, the function that starts the hosts' workers when they are needed.

        `notify` receives a message if this machine has to read the backups instead.
        """
        self._start, self._notify = start, notify
        self._open = contextlib.ExitStack()
        self._obstacle = ""
        self._checked: set[tuple[StorageSpec, str]] = set()
        self._used: dict[str, None] = {}
        self._reasons: dict[str, None] = {}

    def close(self) -> None:
        """Stop the workers."""
        self._open.close()

    def reaching(self, *wanted: tuple[StorageSpec, Sequence[str]]) -> HostPool | None:
        """Return a pool of the hosts that can read all `wanted` storages, or None if no host can.

        Each of `wanted` is a storage, with the names of the objects on which to test access.
        """
        for spec, names in wanted:
            new = [name for name in names if (spec, name) not in self._checked]
            if new and not self._obstacle:
                self._check(spec, new)
        if self._obstacle:
            self._reasons[self._obstacle] = None
            return None
        self._used |= dict.fromkeys(self._pool.hosts)
        return self._pool

    @cached_property
    def _pool(self) -> HostPool:
        return self._open.enter_context(self._start())

    def scanning(self, chain: PlannedChain, output: StorageSpec) -> HostPool | None:
        """Return the hosts that can scan a chain into the storage `output`, or None."""
        if chain.has_local_copies:
            self._give_up("only it has the repaired copies of the damaged files")
        elif chain.repairs is not None:
            self.note_local_work("it checks the files for --skip-damaged")
        if chain.ref.storage.overlay:
            self.note_local_work("it has the temporary backup for --log or --fill-from")
        wanted = [(chain.ref.storage, chain_samples(chain.backups))]
        # A directory for the output is relayed to the hosts that do not have it.
        if output.scheme not in ("local", "noop"):
            wanted.append((output, [META_NAME]))
        return self.reaching(*wanted)

    def _check(self, spec: StorageSpec, names: Sequence[str]) -> None:
        pool = self._pool
        try:
            problem = pool.keep_readers(spec, names)
        except BkctlError as e:  # The work itself reports this, for each file that it concerns.
            self._give_up(f"the hosts' access to the storage could not be checked ({e})")
            return
        self._checked.update((spec, name) for name in names)
        if problem:
            # The hosts need not mount a directory of this machine.
            self._give_up(
                f"no host can use the storage ({problem})", is_routine=spec.scheme == "local"
            )

    def _give_up(self, obstacle: str, *, is_routine: bool = False) -> None:
        self._obstacle = obstacle
        message = f"the backup is read on this machine, because {obstacle}"
        self._notify(routine(message) if is_routine else message)
        self.close()

    def note_local_work(self, reason: str) -> None:
        """Record the `reason` why this machine reads some backup files even if the hosts could."""
        self._reasons[reason] = None

    def take_place(self) -> ReadPlace:
        """Return which machines have read backup files since the last call."""
        place = ReadPlace(tuple(self._used), "; ".join(self._reasons))
        self._used, self._reasons = {}, {}
        return place

    @contextmanager
    def place_set_aside(self) -> Iterator[None]:
        """Hide where the earlier work has run from the calls of `take_place` in the block."""
        used, reasons = self._used, self._reasons
        self._used, self._reasons = {}, {}
        try:
            yield
        finally:
            self._used, self._reasons = used | self._used, reasons | self._reasons


def sample_objects(backup_dir: BackupDir, files: Sequence[BackupFile] = ()) -> list[str]:
    """Return the objects that show whether a host can read a backup.

    br and TiKV write the metadata and the data files, so the two can have different owners.
    """
    return [backup_dir.object_name(name) for name in (META_NAME, *(e.name for e in files[:1]))]


def chain_samples(backups: Iterable[LoadedBackup]) -> list[str]:
    """Return the objects with which to test whether a host can read every backup of a chain."""
    return [name for each in backups for name in sample_objects(each.backup_dir, each.meta.files)]
