"""`bkctl verify`: checks backups for corruption, and optionally compares them with stores."""

from __future__ import annotations

import time
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING

import typer
from msgspec import structs

from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.framework.declare import notify
from bkctl.commands.options.region_map import naming_region_map
from bkctl.commands.options.topology import AGAINST_CLUSTER
from bkctl.commands.parsing.sizes_durations import naming_option
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.job_count import bounded_jobs, with_job_count_notice
from bkctl.commands.runtime.table_names import load_table_names
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.commands.verify.options import VerifyOptions
from bkctl.commands.verify.stores import ComparedStores, compared_stores
from bkctl.errors import BkctlError, CancelledError, UnknownFormatError, UsageError
from bkctl.remote.read_place import ReadPlace
from bkctl.repository.backupmeta.names import LATEST
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_names
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.decision import is_doubt
from bkctl.verdict.notice import Message, Notice
from bkctl.verify.level import Level

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.process.events import Listener
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.repository.catalog.chain import Chains
    from bkctl.repository.catalog.summary import BackupSummary
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.against.comparison_plan import Against
    from bkctl.verify.files.subset import Subset
    from bkctl.verify.jobs.dispatcher import VerifyWorkers
    from bkctl.verify.result import Verification
    from bkctl.verify.verifier import Verifier

    _Compare = Callable[[Verification, StorageSpec], Verification]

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
_DAMAGE_HINT = (
    "take a new full backup, and check the storage; to save what can still be read, use bkctl "
    "export --skip-damaged"
)
_LOG_IS_LOCAL = "the hosts do not check the files of a log"
BARE_OPTIONS = {"--against": AGAINST_CLUSTER}
"""The value that each of these options has if it is specified without one."""


def verify(ctx: typer.Context, *, options: VerifyOptions) -> None:
    """Run `bkctl verify`: check backups for corruption, optionally compare them with TiKV stores,
    and print the problems.
    """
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
        notify=_notify,
    )
    is_asked = bool(names or every or is_against)
    has_log = log_backup.log_url is not None
    # If the command line names only the log, a configured repository serves only to check it.
    has_backups = is_asked or not has_log or bool(backups.storage and is_typed(ctx, "storage"))
    run = _Run(options, stores, cipher)
    ctx.with_resource(sqlite_files_in(options.access.work_dir))

    def verify_log(repository: Verifier | None = None) -> Verification:
        with open_verifier(log_backup.spec()) as verifier:
            found = verifier.verify_log(repository=repository)
        # The range of a damaged log ends at the damage, and not at its checkpoint.
        times = None if found.damages else found.log.times
        if warning := times and times.stall_warning(time.time()):
            log.warning("log_stalled", warning)
        return found

    if not (has_backups or backups.storage):
        place = None if stores.remote is None else ReadPlace(reason=_LOG_IS_LOCAL)
        run.add(structs.replace(verify_log(), read_on=place))
    else:
        spec, log_spec = backups.spec(cipher), log_backup.spec() if has_log else None
        with open_verifier(spec) as verifier, stores.reached(spec, log_spec) as (reached, readers):
            verifier.workers.hosts = readers
            chosen, newest = (
                _chosen(verifier, names, backups.store_id, every=every) if has_backups else ([], [])
            )
            logs = sorted(verifier.nested_logs().intersection(chosen))
            others = [each for each in chosen if each not in logs]
            run.verify_backups(verifier, spec, others, newest, reached, is_alone=len(chosen) == 1)
            compare = None
            if (logs or has_log) and (is_against or (level is not Level.SIZE and part is None)):
                later = None if every else others if set(names or ()) - {LATEST} else []
                compare = run.comparer(verifier, spec, later, reached)
            run.verify_logs(verifier, spec, logs, compare, is_alone=len(chosen) == 1)
            if log_spec is not None:
                found = verify_log(verifier)
                found = found if compare is None else compare(found, log_spec)
                verifier.record(found, log_spec)
                run.add(_with_place(found, readers))
    run.finish(is_list=every or len(names or ()) > 1 or (has_backups and has_log))


def _for_adoption(options: VerifyOptions) -> VerifyOptions:
    """Return the options with a level at which every record is decrypted."""
    if not options.every and LATEST in (options.names or [LATEST]):
        raise UsageError("--adopt needs the names of the backups that you trust, or --all")
    if options.subset is not None:
        raise UsageError("--adopt reads all files; remove --subset")
    return options if options.level is Level.ROWS else structs.replace(options, level=Level.DEEP)


def _notify(message: Message) -> None:
    if isinstance(message, Notice) and is_doubt(message):
        current_verdict().admit([message])
    else:
        notify(message)


class _Run:
    """One run of `bkctl verify`, which prints each backup's result, and then a final outcome."""

    def __init__(
        self, options: VerifyOptions, stores: ComparedStores, cipher: Cipher | None
    ) -> None:
        self._options, self._stores, self._cipher = options, stores, cipher
        self._found: list[Verification] = []
        self._documents: list[dict[str, object]] = []
        self._done: dict[str, tuple[Verification, dict[str, object]]] = {}

    def verify_backups(
        self,
        verifier: Verifier,
        spec: StorageSpec,
        names: list[str],
        newest: list[str],
        against: Against | None,
        *,
        is_alone: bool,
    ) -> None:
        """Verify the backups `names`, and the backups `newest` with all their base backups.

        `newest` are the backups that `latest` stands for. The first of them is also in `names`, and
        its JSON object includes the results of the rest. An error in one backup does not end the
        run, unless it is the only item to verify (`is_alone`).
        """
        from bkctl.repository.catalog.adoption import unauthenticated_in
        from bkctl.repository.catalog.latest import rotated_series

        chains, known = verifier.catalog.chains, {e.name: e for e in verifier.catalog.backups}
        wanted, hosts = set(names), verifier.workers.hosts
        keyed, level = _needing_key(verifier, names, newest, self._options), self._options.level
        # Without --all, nobody has asked for the chain that a key rotation has left behind.
        rotated = () if self._options.every else rotated_series(known.values())
        retired = {n for n, e in known.items() if (e.facts.cluster_id, e.facts.series) in rotated}

        def verified(name: str, bases: list[str] | None = None) -> dict[str, object]:
            if name not in self._done:
                is_named = name in wanted
                check = partial(
                    verifier.verify, against=against if is_named else None, needs_key=name in keyed
                )
                found = self._attempt(verifier, name, check, is_alone=is_alone and is_named)
                if found.is_removed:
                    self._done[name] = found, self._report(found)
                    return self._done[name][1]
                with nullcontext() if hosts is None else hosts.place_set_aside():
                    for base in bases or ():
                        verified(base)
                if bases is not None:
                    found = found.with_bases([self._done[base][0] for base in bases])
                if is_named or bases is not None:
                    found = self._with_rows(found, spec, verifier.workers)
                verifier.record(found)
                found = _noting_shortfalls(
                    verifier.adopt(found), None if name in retired else level
                )
                if is_named and bases is None and name in known:
                    found = self._noting_bases(found, chains, known[name], wanted)
                self._load_table_names(found, spec)
                found = _with_place(found, hosts)
                has_key = self._cipher is not None
                without_hmac = (
                    unauthenticated_in(chains.ancestry(known.get(name))) if has_key else []
                )
                self._done[name] = found, self._report(found, without_hmac[::-1])
            return self._done[name][1]

        def with_chain(name: str) -> dict[str, object]:
            bases = [each.name for each in chains.ancestry(known.get(name))][:0:-1]
            document = verified(name, bases)
            if name in known and chains.is_orphan(known[name]) and document["status"] == "ok":
                log.warning(
                    "notice",
                    f"backup {name} cannot be restored, because its base backup is missing; "
                    "copy that backup back, or take a new full backup",
                )
            return document | ({"bases": list(map(verified, bases))} if bases else {})

        for name in names:
            has_bases = name in newest or self._options.adopt
            document = with_chain(name) if has_bases else verified(name)
            if newest[1:] and name == newest[0]:
                document |= {"other_chains": list(map(with_chain, newest[1:]))}
            self._documents.append(document)

    def _noting_bases(
        self, found: Verification, chains: Chains, backup: BackupSummary, read: set[str]
    ) -> Verification:
        """Return the result `found`, with a note if base backups of `backup` were not verified.

        `read` has the names of the backups that this run verifies.
        """
        unread = [each for each in chains.ancestry(backup) if each.name not in read]
        if not unread or (found.differences is not None and not found.differences.alone):
            return found
        for each in unread:
            if each.is_complete and each.damage:
                message = f"an earlier check found that its base backup {each.name} is corrupt"
                advice = "replace it with a copy, or take a new full backup"
                log.warning("damaged_backup", f"{found.name}: {message}; {advice}", name=each.name)
        note = (
            f"the files of its base backups were not read ({format_names([e.name for e in unread])}"
            "); name them too, or verify latest"
        )
        return found.adding(notes=[note])

    def verify_logs(
        self,
        verifier: Verifier,
        spec: StorageSpec,
        names: list[str],
        compare: _Compare | None,
        *,
        is_alone: bool,
    ) -> None:
        """Verify the br log backups `names` in the repository, and record their results.

        `compare`, if set, compares a log backup with later backups or stores. An error ends the run
        only if there is nothing else to verify (`is_alone`).
        """
        from bkctl.commands.verify.log import spec_within

        def check(name: str, listener: Listener) -> Verification:
            found = verifier.verify(name, listener)
            return found if compare is None else compare(found, spec_within(spec, name))

        for name in names:
            found = self._attempt(verifier, name, check, is_alone=is_alone)
            verifier.record(found, spec_within(spec, name))
            self._load_table_names(found, spec)
            self.add(_with_place(found, verifier.workers.hosts))

    def _attempt(
        self,
        verifier: Verifier,
        name: str,
        check: Callable[[str, Listener], Verification],
        *,
        is_alone: bool,
    ) -> Verification:
        """Return the result of `check`, unless a failure comes from a concurrent deletion."""
        from bkctl.verify.result import Verification, failed_verification

        level = self._options.level
        try:
            with naming_region_map(self._stores.region_map):
                found = check(name, self._listener())
        except CancelledError:
            raise
        except BkctlError as e:
            if is_alone and not verifier.was_removed(name):
                raise
            found = failed_verification(name, level, e)
        if (found.damages or found.errors) and verifier.was_removed(name):
            return Verification(name, level, is_removed=True)
        return found

    def comparer(
        self,
        verifier: Verifier,
        spec: StorageSpec,
        names: list[str] | None,
        against: Against | None,
    ) -> _Compare:
        """Return a function that compares a log backup with the backups `names` and the stores."""
        from bkctl.commands.verify.log import with_comparisons
        from bkctl.verify.log_comparison import LogRequest

        replicas = next((each.replicas for each in reversed(self._found) if each.replicas), None)
        options, keys = self._options, self._options.log_backup.keys()
        means = self._cipher, keys, options.backups.store_id, options.access.work_dir

        def compare(found: Verification, log_spec: StorageSpec) -> Verification:
            request = LogRequest(spec, log_spec, *means, self._listener, _notify)
            with naming_region_map(self._stores.region_map):
                return with_comparisons(found, request, verifier.workers, names, against, replicas)

        return compare

    def add(self, found: Verification) -> None:
        """Record one backup's verification result, and print it unless the output is JSON."""
        self._documents.append(self._report(found))

    def _report(self, found: Verification, without_hmac: Sequence[str] = ()) -> dict[str, object]:
        """Print a result, and return its JSON object. It rests on the `without_hmac` backups."""
        from bkctl.repository.catalog.adoption import describe_unauthenticated
        from bkctl.ui.reports.verifications import print_verification, verification_document

        self._found.append(found)
        for each in found.not_checked:
            log.warning("not_checked", f"{found.name}: {each}", name=found.name)
        if not self._options.output.json:
            print_verification(page := Page.of_stdout(), found)
            if without_hmac:
                page.line(f"  {describe_unauthenticated(without_hmac)}")
        return verification_document(found) | (
            {"unauthenticated": without_hmac} if without_hmac else {}
        )

    def finish(self, *, is_list: bool) -> None:
        """Record the outcome, print the JSON output, and exit with the code of the worst result."""
        from bkctl.verify.result import exit_code

        document = self._documents if is_list else self._documents[0]
        name = str(self._documents[0]["name"]) if len(self._documents) == 1 else ""
        _record_outcome(self._found, document, name)
        if self._options.output.json:
            print_json(document)
        if code := exit_code(self._found, allows_removed=self._options.every):
            raise typer.Exit(code)

    def _listener(self) -> Listener:
        from bkctl.ui.progress.listeners import make_listener

        return with_job_count_notice(
            make_listener(self._options.progress.value), self._options.jobs
        )

    def _with_rows(
        self, found: Verification, spec: StorageSpec, workers: VerifyWorkers
    ) -> Verification:
        if self._options.level is not Level.ROWS or found.level is Level.SHA256 or found.log.times:
            return found
        from bkctl.commands.verify.rows import with_row_check

        started = time.monotonic()
        found = with_row_check(
            found, spec, self._cipher, self._listener(), workers, self._options.access.work_dir
        )
        seconds = round(found.seconds + time.monotonic() - started, 3)
        return structs.replace(found, seconds=seconds)

    def _load_table_names(self, found: Verification, spec: StorageSpec) -> None:
        """Load the backup's table names, if the output of the result `found` needs them."""
        missing = found.missing
        has_rows = found.damaged_keys or missing.lost or missing.uncertain
        has_keys = found.status != "ok" or missing.holes or missing.uncovered
        if has_rows or (has_keys and not self._options.output.json):
            load_table_names(spec, found.name, self._cipher)


def _noting_shortfalls(found: Verification, asked: Level | None) -> Verification:
    """Return `found` with warnings if it lacks the `asked` level, or a part of its comparison."""
    reasons = []
    if found.level is Level.SHA256 and asked in (Level.DEEP, Level.ROWS):
        reasons.append("only its hashes were checked; to check its records, specify its key")
    if (compared := found.differences) is not None:
        if count := compared.since.changed + compared.since.gone:
            reasons.append(
                "keys whose old versions GC has removed were not compared with the store "
                f"({count:,}); run the comparison sooner after a backup"
            )
        if compared.alone:
            reasons.append(f"its base backups were not compared with the store: {compared.alone}")
    if found.replicas is not None and found.replicas.gaps:
        reasons.append(found.replicas.gaps)
    return found.adding(not_checked=reasons)


def _with_place(found: Verification, hosts: BackupHosts | None) -> Verification:
    """Return the result `found` with the machines that read the files, if `hosts` is set."""
    if hosts is None:
        return found
    if found.log.times is not None and found.checked_bytes:
        hosts.note_local_work(_LOG_IS_LOCAL)
    return structs.replace(found, read_on=hosts.take_place())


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


def _needing_key(
    verifier: Verifier, names: list[str], newest: list[str], options: VerifyOptions
) -> set[str]:
    """Return the backups that the key must decrypt; others fall back to a check of their hashes.

    These are the backups that were asked for by name, and the chain that `restore latest` reads.
    """
    chains, known = verifier.catalog.chains, {e.name: e for e in verifier.catalog.backups}
    if options.every:
        with suppress(UnknownFormatError):  # The result of that backup says so.
            newest = verifier.newest(options.backups.store_id)
    elif options.adopt:
        return {each.name for name in names for each in chains.ancestry(known.get(name))} | {*names}
    chain = [each.name for name in newest[:1] for each in chains.ancestry(known.get(name))]
    if newest and newest[0] in known and chains.base_problem(known[newest[0]]):
        chain = newest[:1]  # The verification reports a base that has another key.
    return {*chain, *(() if options.every else names)}


def _record_outcome(found: list[Verification], document: object, name: str) -> None:
    """Log each backup's verification result, and record the totals for hooks and the metrics file.

    `document` is the command's JSON output.
    """
    from bkctl.ui.reports.verifications import failures, finding_counts

    for each in found:
        fields = {"name": each.name, "status": each.status, "files": each.files}
        log.detail(
            "verified",
            f"{each.name}: {each.status}",
            "info" if each.status in ("ok", "removed") else "error",
            **fields,
            damages=len(each.damages),
            bytes_read=each.checked_bytes,
            seconds=each.seconds,
        )
    if any(each.status == "damaged" for each in found):
        log.info("notice", _DAMAGE_HINT)
    compared = [comparison for each in found for comparison in each.log.comparisons]
    tasks.record_result(
        document,
        name=name,
        files=sum(each.files for each in found),
        size=sum(each.checked_bytes for each in found),
        errors=(failure for each in found for failure in failures(each)),
        gauges={"last_run_log_comparisons": sum(each.is_complete for each in compared)},
        findings=(counted for each in found for counted in finding_counts(each)),
    )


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
