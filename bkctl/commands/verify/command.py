"""`bkctl verify`: checks backups for corruption, and optionally compares them with stores."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

import typer
from msgspec import structs

from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.options.source.topology import AGAINST_CLUSTER
from bkctl.commands.parsing.sizes_durations import naming_option
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.commands.verify.options import VerifyOptions
from bkctl.commands.verify.run import LOG_IS_LOCAL, Run, notify_or_doubt, with_place
from bkctl.commands.verify.stores import compared_stores
from bkctl.errors import UsageError
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.backupmeta.names import LATEST
from bkctl.ui.terminal import log
from bkctl.verify.level import Level

if TYPE_CHECKING:
    from bkctl.verify.files.subset import Subset
    from bkctl.verify.result import Verification
    from bkctl.verify.verifier import Verifier

HELP = """\
With latest, verify reads what a restore would: the newest backup and its base backups. Without a
name, it also reads the newest chain of each other store, key range and table filter. A backup with
any other name is read without its bases. The results are recorded in the repository, for bkctl
backup, prune and status.

\b
--level size    every file exists and has the right size, backupmeta and
                report.json agree, and the base backups exist.
                Other files in the directory cause a notice, not an error
--level sha256  also the SHA-256 of every file (the default)
--level deep    also every block and record: checksums, order, ranges,
                timestamps, counts, crc64xor, and default CF values
--level rows    also TiDB's rows against their schemas, indexes and ID
                counters; an incremental backup with its chain

With --against, the backup is also compared with a store as of the backup's timestamps. Add
--region-map to also detect keys in ranges that the backup does not cover.

Hashes need no encryption key. The key must fit the named backups and the newest chain; other
backups that it does not fit, as after a key rotation, are checked by their hashes.

An incremental backup is compared together with its base backups: the chain's data at its end
against the store's data at that time. Each differing key is reported with its cause, if that can be
determined. If GC has passed the backup's end and removed the old version of a key, the key is
counted separately and is not a difference. The GC safe point comes from --gc-safe-point or --pd;
without either, it is inferred from the store's data.

If --against is repeated, the stores are read as one cluster, as in a backup: each Region comes from
the store with the newest Raft log. With --region-map store, this also applies to a single store.
Keys that no store can provide are an error; --allow-minority also compares Regions that have no
Raft quorum.

With --topology, the cluster's hosts read the files if they can reach the storage. The backup is
also compared with the cluster's stores, unless you add --no-against.

--subset 2/7 reads only the second of seven subsets of each backup's files. The subsets are of
similar size and a file always stays in the same one, so seven runs read everything. --subset 5%
reads the next 5% each day. Backup metadata, file names and sizes are still checked for all files.

A br log backup is verified with --log URL, or by name if it is in the repository. verify reports
its time range, and checks its data files at the chosen level. With a repository, also a
configured one, it applies the log to a backup, and compares the result with the next backup (the
named one, or the newest and any since the last run), and with the stores of --against. Without
--against, --level size and --subset skip the comparison. Without an encrypted log's key, verify
checks only its hashes, and warns.

With --all, several names, or both --storage and --log, --json prints a list. --store-id limits the
newest backup or --all to one store.

\b
Example:
  bkctl verify --storage local:///backups --level deep
  bkctl verify --storage local:///backups --against --topology prod
  bkctl verify --storage local:///backups --log local:///logs
  bkctl verify --storage local:///backups --all --json
  bkctl verify --storage s3://backups/prod --level rows --topology prod --no-against
  bkctl verify --storage local:///backups --all --subset "$(date +%u)/7"
  bkctl verify 20261123T101500.000Z-full --against /var/lib/tikv --region-map store

\b
Exit codes: 0 valid; 1 verification is incomplete because a read or a worker
failed; 2 no such backup, a backup needs its key or a newer bkctl, or invalid
option; 5 a backup is corrupt, is inconsistent or differs from the store, or a
log differs from a later backup; 8 a backup is valid, but not adopted, or a
log's comparison was skipped or cut short; 129/130/143 interrupted.
"""
BARE_OPTIONS = {"--against": AGAINST_CLUSTER}
"""The value that each of these options has if it is specified without one."""


def verify(ctx: typer.Context, *, options: VerifyOptions) -> None:
    """Run `bkctl verify`: check backups for corruption, optionally compare them with TiKV stores,
    and print the problems.
    """
    from bkctl.commands.verify.backups import BackupChecks
    from bkctl.process.host.sqlite_files import sqlite_files_in
    from bkctl.verify.verifier import Verifier

    if options.adopt:
        options = _for_adoption(options)
    names, every, level = options.names, options.every, options.level
    backups, log_backup, subset = options.backups, options.log_backup, options.subset
    if every and names:
        raise UsageError("--all cannot be used with backup names; specify one or the other")
    stores = compared_stores(ctx, options)
    is_against = stores.against is not None
    part = None if subset is None else _subset(subset, level, is_against=is_against)
    cipher = options.encryption.cipher()
    if options.adopt and cipher is None:
        raise UsageError("--adopt needs the key; specify --crypter.method and --crypter.key-file")
    open_verifier = partial(
        Verifier,
        level=Level.DEEP if level is Level.ROWS else level,
        jobs=bounded_jobs(options.jobs),
        cipher=cipher,
        allow_gaps=options.allow_gaps,
        adopts=bool(options.adopt),
        subset=part,
        log_keys=log_backup.keys(),
        work_dir=options.access.work_dir,
        notify=notify_or_doubt,
    )
    is_asked = bool(names or every or is_against)
    has_log = log_backup.log_url is not None
    # If the command line names only the log, a configured repository serves only to check it.
    has_backups = is_asked or not has_log or bool(backups.storage and is_typed(ctx, "storage"))
    run = Run(options, stores, cipher)
    ctx.with_resource(sqlite_files_in(options.access.work_dir))

    def verify_log(repository: Verifier | None = None) -> Verification:
        with open_verifier(log_backup.spec(cipher)) as verifier:
            found = verifier.verify_log(repository=repository)
        # The range of a damaged log ends at the damage, and not at its checkpoint.
        times = None if found.damages else found.log.times
        if warning := times and times.stall_warning(time.time()):
            log.warning("log_stalled", warning)
        return found

    if not (has_backups or backups.storage):
        place = None if stores.remote is None else ReadPlace(reason=LOG_IS_LOCAL)
        run.add(structs.replace(verify_log(), read_on=place))
    else:
        spec, log_spec = backups.spec(cipher), log_backup.spec(cipher) if has_log else None
        with open_verifier(spec) as verifier, stores.reached(spec, log_spec) as (reached, readers):
            verifier.workers.hosts = readers
            chosen, newest = (
                _chosen(verifier, names, backups.store_id, every=every) if has_backups else ([], [])
            )
            logs = sorted(verifier.nested_logs().intersection(chosen))
            others = [each for each in chosen if each not in logs]
            is_alone = len(chosen) == 1
            BackupChecks(run, verifier, spec, others, newest, reached, is_alone=is_alone).run()
            if logs or has_log:
                from bkctl.commands.verify.log import comparer, verify_logs

                compare = None
                if is_against or (level is not Level.SIZE and part is None):
                    later = None if every else others if set(names or ()) - {LATEST} else []
                    compare = comparer(run, verifier, spec, later, reached)
                verify_logs(run, verifier, spec, logs, compare, is_alone=is_alone)
                if log_spec is not None:
                    found = verify_log(verifier)
                    found = found if compare is None else compare(found, log_spec)
                    verifier.record(found, log_spec)
                    run.add(with_place(found, readers))
    run.finish(is_list=every or len(names or ()) > 1 or (has_backups and has_log))


def _for_adoption(options: VerifyOptions) -> VerifyOptions:
    """Return the options with a level at which every record is decrypted."""
    if not options.every and LATEST in (options.names or [LATEST]):
        raise UsageError("--adopt needs the names of the backups that you trust, or --all")
    if options.subset is not None:
        raise UsageError("--adopt reads all files; remove --subset")
    return options if options.level is Level.ROWS else structs.replace(options, level=Level.DEEP)


def _chosen(
    verifier: Verifier, names: list[str] | None, store_id: int | None, *, every: bool
) -> tuple[list[str], list[str]]:
    """Return (the distinct backups to verify, the backups to verify with all their bases).

    The second list has the backups that `latest` stands for. `every` is the value of --all.
    """
    chosen, newest = verifier.all_names(store_id) if every else names or [LATEST], []
    if LATEST in chosen:
        newest = verifier.newest(store_id, of_each_chain=not names)
    if every or newest:
        catalog = verifier.catalog
        skips_encrypted = bool(newest and catalog.chains.series())
        for each in (*catalog.access_warnings, *(catalog.key_warnings if skips_encrypted else ())):
            log.warning("notice", each)
    return list(dict.fromkeys(newest[0] if each == LATEST else each for each in chosen)), newest


def _subset(text: str, level: Level, *, is_against: bool) -> Subset:
    from bkctl.verify.files.subset import parse_subset

    with naming_option("--subset"):
        subset = parse_subset(text, time.time())
    if level is Level.ROWS:
        raise UsageError("--level rows reads all files; remove --subset")
    if level is Level.SIZE or is_against:
        reason = "--against compares all keys" if is_against else "--level size reads no file"
        raise UsageError(f"{reason}, so --subset does not apply; remove --subset")
    return subset
