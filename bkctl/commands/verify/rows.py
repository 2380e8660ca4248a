"""Add the check of rows and indexes to a verification, for `bkctl verify --level rows`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.keys import ALL_KEYS
from bkctl.remote.topology.backup_hosts import chain_samples
from bkctl.repository.read.chain_reader import open_chain
from bkctl.source.model.context import RunContext
from bkctl.source.workers import backup_workers
from bkctl.storage.url import open_storage
from bkctl.verify.level import Level
from bkctl.verify.rows.backups import check_chain

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.process.events import Listener
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.jobs.dispatcher import VerifyWorkers
    from bkctl.verify.result import Verification


def with_row_check(
    found: Verification,
    spec: StorageSpec,
    cipher: Cipher | None,
    listener: Listener,
    workers: VerifyWorkers,
    work_dir: Path | None,
) -> Verification:
    """Check a backup's rows and indexes, and add the result to its verification `found`.

    The check covers the entire backup chain. It is skipped if the files are corrupt or were not
    read. If tables are left unchecked, the result keeps the level of the files' check.
    """
    level, found = found.level, replace(found, level=Level.ROWS)
    if found.damages or found.errors:
        return found
    # With hosts, local workers are not started in advance.
    local = backup_workers(workers.jobs, starts_now=workers.hosts is None)
    try:
        with open_storage(spec) as storage, local as executor:
            reader = open_chain(storage, found.name, cipher=cipher)
            hosts = workers.hosts_reaching((spec, chain_samples(reader.chain.backups)))
            context = RunContext(executor, listener, lambda: False, hosts=hosts)
            jobs = context.workers.jobs_in(0)
            report = check_chain(spec, reader, context, jobs, work_dir)
            current_verdict().admit(reader.imports(ALL_KEYS))
    except (CorruptionError, StorageError, UsageError) as e:
        return found.adding(errors=[f"cannot check the rows: {e}"])
    if report.shortfall:
        found = replace(found, level=level).adding(not_checked=[report.shortfall])
    return replace(found, rows=report).adding(errors=report.errors)
