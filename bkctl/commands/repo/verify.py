"""`bkctl verify`: checks backups for corruption, and optionally compares them with stores."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import structs

from bkctl.commands.framework import declare as options
from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.log_backup import LogOptions
from bkctl.commands.options.output import Output
from bkctl.commands.options.region_map import RegionMapFrom, naming_region_map, region_map_loader
from bkctl.commands.options.repository import Backups
from bkctl.commands.options.store import SourceAccess
from bkctl.commands.options.store_choice import overridden_options, with_defaults
from bkctl.commands.options.tls import TlsOptions
from bkctl.commands.options.topology import TopologyOptions, pd_of_topology, remote_workers
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.job_count import bounded_jobs, with_job_count_notice
from bkctl.commands.runtime.table_names import load_table_names, tables_by_key
from bkctl.errors import BkctlError, UsageError
from bkctl.maintain.verify.level import Level
from bkctl.repository.backupmeta.names import LATEST
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration, format_size
from bkctl.ui.terminal.keys import describe_key, with_names
from bkctl.ui.terminal.output import Page, print_json
from bkctl.ui.terminal.redaction import key_in_hex

if TYPE_CHECKING:
    from bkctl import security
    from bkctl.maintain.compare.comparison_plan import Against
    from bkctl.maintain.compare.difference_counts import Since
    from bkctl.maintain.verify.subset import Subset
    from bkctl.maintain.verify.verifier import Verification
    from bkctl.source.model.request import RegionMapLoader
    from bkctl.source.topology.executor import RemoteCluster
    from bkctl.store.open_store import SourceOptions
    from bkctl.ui.terminal.output import Page

HELP = """\
Verifies the newest backup, the named backups, or all backups (--all).

\b
--level size    every file exists and has the right size, backupmeta and
                report.json agree, and the base backups exist.
                Other files in the directory cause a notice, not an error
--level sha256  also the SHA-256 of every file (the default)
--level deep    also every block and record: checksums, order, ranges,
                timestamps, counts, crc64xor, and default CF values

With --against, the backup is also compared with a store as of the backup's timestamps. Add
--region-map to also detect keys in ranges for which the backup has no file. Without their
encryption key, encrypted files cannot be checked and are reported as corrupt.

An incremental backup is compared together with its base backups: the chain's data at its end
against the store's data at that time. Each differing key is reported with its cause, if that can be
determined. If GC has passed the backup's end and removed the old version of a key, the key is
counted separately and is not a difference. The GC safe point comes from --gc-safe-point or --pd;
without either, it is inferred from the store's data.

If --against is repeated, the stores are read as one cluster, as in a backup: each Region comes from
the store with the newest Raft log. With --region-map store, this also applies to a single store.
Keys that no store can provide are an error; --allow-minority also compares Regions that have no
Raft quorum.

--subset 2/7 reads only the second of seven subsets of each backup's files. The subsets are of
similar size and a file always stays in the same one, so seven runs read everything. --subset 5%
reads the next 5% each day. Backup metadata, file names and sizes are still checked for all files.

A br log backup is verified with --log URL, or by name if it is in the repository. verify reports
its time range, and checks its data files at the chosen level. Only --level deep needs the key of an
encrypted log.

With --all, several names, or both --storage and --log, --json prints a list. --store-id limits the
newest backup or --all to one store.

\b
Example:
  bkctl verify --storage local:///backups --level deep
  bkctl verify --storage local:///backups --against --topology prod
  bkctl verify --storage local:///backups --all --json
  bkctl verify --storage local:///backups --all --subset "$(date +%u)/7"
  bkctl verify 20261123T101500.000Z-full --against /var/lib/tikv --region-map store

\b
Exit codes: 0 valid; 1 verification is incomplete because a read or a worker
failed; 2 no such backup, or invalid option; 5 a backup is corrupt or differs
from the store; 129/130/143 interrupted.
"""
_DAMAGE_HINT = (
    "take a new full backup, and check the storage; to save what can still be read, use bkctl "
    "export --skip-damaged"
)
_MAX_SHOWN = 50
AGAINST_CLUSTER = "(the topology)"
BARE_OPTIONS = {"--against": AGAINST_CLUSTER}
"""The value that each of these options has if it is specified without one."""

Names = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[NAME]...", help="Names of the backups to verify (default: the newest)."
    ),
]
LevelOption = Annotated[
    Level,
    options.option(
        "--level",
        help="How thoroughly to check backup files: by size, by SHA-256, or every record (deep).",
    ),
]
All = Annotated[bool, typer.Option("--all", help="Verify every complete backup.")]
SubsetOption = Annotated[
    str | None,
    options.option(
        "--subset",
        metavar="PART",
        help=(
            "Read only a subset of the backup files, to spread verification over several runs. "
            "2/7 reads the second of seven subsets, and 5% reads a different 5% each day."
        ),
    ),
]
AgainstDbs = Annotated[
    list[str] | None,
    options.option(
        "--against",
        metavar="DB",
        help=(
            "Compare the backup with the TiKV store in this directory. For several stores of "
            "one cluster, repeat the option or use a pattern. With --topology, omit the "
            "directory."
        ),
    ),
]
Pd = Annotated[
    str | None,
    options.option(
        "--pd",
        metavar="URL",
        help="PD address, used for --region-map pd and to get the GC safe point.",
    ),
]
GcSafePoint = Annotated[
    int | None,
    options.option(
        "--gc-safe-point",
        metavar="TS",
        parser=options.parse_ts,
        help=(
            "The cluster's GC safe point, for a comparison with --against. The store may no "
            "longer have versions older than this. Default: fetched from --pd."
        ),
    ),
]


def verify(
    ctx: typer.Context,
    *,
    names: Names = None,
    backups: Backups,
    log_backup: LogOptions,
    every: All = False,
    level: LevelOption = Level.SHA256,
    subset: SubsetOption = None,
    against: AgainstDbs = None,
    hosts: TopologyOptions,
    region_map: RegionMapFrom = None,
    pd: Pd = None,
    tls: TlsOptions,
    gc_safe_point: GcSafePoint = None,
    jobs: options.Jobs = None,
    allow_gaps: options.AllowGaps = False,
    access: SourceAccess,
    encryption: Encryption,
    progress: options.Progress = options.ProgressMode.AUTO,
    output: Output,
) -> None:
    """Run `bkctl verify`: check backups for corruption, optionally compare them with TiKV stores,
    and print the problems.
    """
    from bkctl.maintain.verify.verifier import Verifier, failed_verification
    from bkctl.ui.progress.listeners import make_listener

    if every and names:
        raise UsageError("--all cannot be used with backup names; specify one or the other")
    ignored = overridden_options(ctx)
    access, against = with_defaults(access, ignored), None if "against" in ignored else against
    remote = _remote_cluster(ctx, hosts, against, jobs, access, pd, tls)
    if remote is not None:
        pd, tls = pd_of_topology(remote, pd, tls)
        region_map = region_map or "store"
    part = None if subset is None else _subset(subset, level, is_against=bool(against or remote))
    openings = access.openings(against if remote is None else remote.paths, name="--against")
    secured = tls.make()
    load = region_map_loader(region_map or "store", pd=pd, tls=secured)
    safe_point = partial(_safe_point, gc_safe_point, pd, secured)
    store = _against(openings, region_map, load, access.allow_minority, safe_point)
    cipher = encryption.cipher()
    open_verifier = partial(
        Verifier,
        level=level,
        jobs=bounded_jobs(jobs),
        cipher=cipher,
        allow_gaps=allow_gaps,
        subset=part,
        log_keys=log_backup.keys(),
        work_dir=access.work_dir,
        notify=options.notify,
    )
    is_asked = bool(names or every or store)
    has_backups, has_log = _targets(ctx, backups, log_backup, asks_for_backups=is_asked)
    found: list[Verification] = []
    documents: list[dict[str, object]] = []
    if has_backups:
        spec = backups.spec(cipher)
        with (
            open_verifier(spec) as verifier,
            contextlib.nullcontext()
            if remote is None
            else remote_workers(remote, spec) as executor,
        ):
            store = store and structs.replace(store, remote=executor)
            chosen = verifier.all_names(backups.store_id) if every else names or [LATEST]
            chosen = [
                verifier.newest(backups.store_id) if name == LATEST else name for name in chosen
            ]
            for name in (several := list(dict.fromkeys(chosen))):
                try:
                    with naming_region_map(region_map or ""):
                        listener = with_job_count_notice(make_listener(progress.value), jobs)
                        found.append(verifier.verify(name, listener, store))
                except BkctlError as e:
                    if len(several) == 1:
                        raise
                    found.append(failed_verification(name, level, e))
                has_rows = found[-1].damaged_keys or found[-1].lost or found[-1].uncertain
                if has_rows:
                    load_table_names(spec, name, cipher)
                    found[-1] = _with_tables(found[-1])
                documents.append(_document(found[-1]))
                if not output.json:
                    has_keys = found[-1].status != "ok" or found[-1].holes or found[-1].uncovered
                    if has_keys and not has_rows:
                        load_table_names(spec, name, cipher)
                    _print(Page.of_stdout(), found[-1])
    if has_log:
        with open_verifier(log_backup.spec()) as verifier:
            found.append(verifier.verify_log())
        documents.append(_document(found[-1]))
        if not output.json:
            _print(Page.of_stdout(), found[-1])
    is_list = every or len(names or ()) > 1 or (has_backups and has_log)
    document = documents if is_list else documents[0]
    _record_outcome(found, document)
    if output.json:
        print_json(document)
    code = _exit_code(found)
    if code:
        raise typer.Exit(code)


def _targets(
    ctx: typer.Context, backups: Backups, log_backup: LogOptions, *, asks_for_backups: bool
) -> tuple[bool, bool]:
    """Return whether to verify the repository's backups, and whether to verify the log at --log.

    If the command line names only the log, a configured repository is ignored.
    """
    if log_backup.log_url is None:
        return True, False
    names_backups = asks_for_backups or bool(backups.storage and not value_origin(ctx, "storage"))
    return names_backups, True


def _with_tables(found: Verification) -> Verification:
    """Add the names of the tables that have keys in the damaged files."""
    tables = tables_by_key()
    names = {name for keys in found.damaged_keys.ranges for name in tables.of(keys)}
    return structs.replace(found, damaged_tables=tuple(sorted(names)))


def _document(found: Verification) -> dict[str, object]:
    """Return the JSON object of a verification, with the rows of the loaded tables."""
    from bkctl.ui.reports.lost_rows import range_documents

    ranges = {
        "damaged_ranges": list(map(tables_by_key().document, found.damaged_keys.ranges)),
        "lost": range_documents(found.lost),
        "uncertain": range_documents(found.uncertain),
    }
    return found.to_json_dict() | {name: each for name, each in ranges.items() if each}


def _remote_cluster(
    ctx: typer.Context,
    hosts: TopologyOptions,
    against: list[str] | None,
    jobs: int | None,
    access: SourceAccess,
    pd: str | None,
    tls: TlsOptions,
) -> RemoteCluster | None:
    """Return the TiUP cluster to compare backups with, or None if the stores are local or absent.

    A topology in the configuration file or the environment is usually meant for `bkctl backup`. It
    therefore applies only if --against is specified without a directory.
    """
    if against and len(against) == 1 and against[0].endswith((".yaml", ".yml")):
        hosts, against = structs.replace(hosts, topology=against[0]), None
    elif against == [AGAINST_CLUSTER]:
        options.required("--topology", hosts.topology)
        against = None
    elif value_origin(ctx, "topology"):
        return None
    return hosts.cluster(
        jobs,
        access.work_dir,
        pd,
        tls,
        against=against,
        wal_dir=access.wal_dir,
        raft_dir=access.raft_dir,
    )


def _record_outcome(found: list[Verification], document: object) -> None:
    """Log whether each backup passed verification, and record the totals for the user's hooks and
    the metrics file.

    `document` is the command's JSON output.
    """
    for each in found:
        fields = {"name": each.name, "status": each.status, "files": each.files}
        log.detail(
            "verified",
            f"{each.name}: {each.status}",
            "info" if each.status == "ok" else "error",
            **fields,
            damages=len(each.damages),
            bytes_read=each.checked_bytes,
            seconds=each.seconds,
        )
    if any(each.status == "damaged" for each in found):
        log.info("notice", _DAMAGE_HINT)
    tasks.record_result(
        document,
        name=found[0].name if len(found) == 1 else "",
        files=sum(each.files for each in found),
        size=sum(each.checked_bytes for each in found),
        errors=(failure for each in found for failure in _failures(each)),
    )


def _failures(found: Verification) -> Iterator[Failure]:
    yield from (Failure("corruption", f"{found.name}: {damage}") for damage in found.damages)
    yield from (Failure("other", f"{found.name}: {error}") for error in found.errors)
    if found.status == "differs" and found.differences is not None:
        count = found.differences.total
        yield Failure("other", f"{found.name}: {count:,} keys differ from the store")


def _against(
    openings: list[SourceOptions],
    region_map: str | None,
    load: RegionMapLoader,
    allow_minority: bool,
    safe_point: Callable[[], int | None],
) -> Against | None:
    from bkctl.maintain.compare.comparison_plan import Against

    if not openings:
        return None
    first, *others = openings
    if others and region_map not in (None, "store"):
        raise UsageError(
            "when several stores are read, Regions must come from the stores' own records; "
            "specify --region-map store, or remove --region-map"
        )
    return Against(
        first,
        None if region_map is None else load,
        tuple(others),
        chooses=region_map == "store",
        allow_minority=allow_minority,
        safe_point=safe_point,
    )


def _safe_point(given: int | None, pd: str | None, tls: security.Tls | None) -> int | None:
    """Return the GC safe point from --gc-safe-point or PD, or None if it is unknown."""
    if given is not None or pd is None:
        return given
    from bkctl.regions.safe_point import fetch_gc_safe_point

    try:
        return fetch_gc_safe_point(pd, tls)
    except UsageError as e:
        options.notify(
            f"cannot get the GC safe point from PD: {e}. Check --pd, or specify --gc-safe-point "
            "instead"
        )
        return None


def _subset(text: str, level: Level, *, is_against: bool) -> Subset:
    from bkctl.maintain.verify.subset import parse_subset

    try:
        subset = parse_subset(text, time.time())
    except UsageError as e:
        raise UsageError(f"--subset: {e}") from None
    if level is Level.SIZE or is_against:
        reason = "--against compares all keys" if is_against else "--level size reads no file"
        raise UsageError(f"{reason}, so --subset does not apply; remove --subset")
    return subset


def _exit_code(found: list[Verification]) -> int:
    states = {verification.status for verification in found}
    if states & {"damaged", "differs"}:
        return 5
    return 1 if "failed" in states else 0


def _print(page: Page, found: Verification) -> None:
    from bkctl.ui.reports.lost_rows import damage_lines, row_lines

    verdict = {
        "ok": "valid" if found.part_read is None else "valid in the subset that was read",
        "damaged": format_count(len(found.damages), "problem") + " found",
        "differs": "valid, but differs from the store",
        "failed": "not verified",
    }[found.status]
    if found.lost or found.uncertain:
        verdict += "; the backup is partial"
    read = f", {format_size(found.checked_bytes)} read" if found.checked_bytes else ""
    if (part := found.part_read) is not None:
        read = f", {format_count(part.files)} of them read (--subset {part.part}){read}"
    page.line(
        f"{page.bold(found.name)}: {verdict} (level {found.level.value}, "
        f"{format_count(found.files, 'file')}{read}, {format_duration(found.seconds)})"
    )
    for damage in found.damages[:_MAX_SHOWN]:
        page.line(f"  {with_names(str(damage))}")
    _print_rest(page, len(found.damages) - _MAX_SHOWN)
    for table in found.damaged_tables[:_MAX_SHOWN]:
        page.line(f"  affected table: {table}")
    _print_rest(page, len(found.damaged_tables) - _MAX_SHOWN)
    for line in row_lines(found.damaged_keys.ranges, tables_by_key()):
        page.line(f"  in a damaged file's key range: {line}")
    for line in damage_lines(found.lost, found.uncertain):
        page.line(f"  {line}")
    for error in found.errors[:_MAX_SHOWN]:
        page.line(f"  error: {with_names(str(error))}")
    _print_rest(page, len(found.errors) - _MAX_SHOWN)
    for notice in found.notices:
        page.line(f"  notice: {notice}")
    for hole in found.holes if found.status != "damaged" else ():
        page.line(f"  gap: {with_names(str(hole))}")
    if found.uncovered:
        keys = with_names(str(found.uncovered))
        page.line(f"  the backup never covered keys {keys}")
    if found.differences is not None:
        _print_differences(page, found)


def _print_differences(page: Page, found: Verification) -> None:
    differences = found.differences
    if differences is None:
        return
    count = format_count(differences.total, "key")
    page.line(f"  {count} differ{'s' if differences.total == 1 else ''} from the store")
    for difference in differences.first:
        key_description = describe_key(difference.raw_key, "(empty)")
        why = difference.cause.phrase if difference.cause is not None else ""
        what = f"{difference.what}: {why}" if why else difference.what
        page.line(f"    {key_in_hex(difference.raw_key)} ({key_description}): {what}")
    for cause, total in (differences.causes or {}).items():
        page.line(f"  {total:,} of them: {cause.phrase or 'the cause is unknown'}")
    for line in _describe_later_changes(differences.since):
        page.line(f"  {line}")
    if differences.alone:
        page.line(
            f"  this incremental backup was compared without its base backups: {differences.alone}"
        )


def _describe_later_changes(since: Since) -> Iterator[str]:
    """Yield messages about keys that `bkctl verify --against` could not compare with the TiKV
    store.

    There is one message, with the number of keys, for each cause: the keys were changed after the
    backup, were deleted from the store, or have expired.
    """
    if since.changed:
        have = "has" if since.changed == 1 else "have"
        yield (
            f"{format_count(since.changed, 'key')} {have} changed since the backup, and the store "
            "no longer has the old values to compare"
        )
    if since.gone:
        are = "is" if since.gone == 1 else "are"
        yield (
            f"{format_count(since.gone, 'key')} {are} gone from the store: deleted either after "
            "the backup, or before it with the delete record garbage-collected before any backup "
            "saw it"
        )
    if since.expired:
        have = "has" if since.expired == 1 else "have"
        yield f"{format_count(since.expired, 'key')} {have} expired since the backup"


def _print_rest(page: Page, more: int) -> None:
    if more > 0:
        page.line(f"  and {more:,} more (see --json)")
