"""`bkctl verify`: proves backups whole, by themselves or against a store."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework import declare as options
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.output import Output
from bkctl.commands.options.region_map import RegionMapFrom, naming_region_map, region_map_loader
from bkctl.commands.options.repository import Backups
from bkctl.commands.options.store import SourceAccess
from bkctl.commands.options.tls import TlsOptions
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.job_count import bounded_jobs, telling_jobs
from bkctl.commands.runtime.table_names import know_tables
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
    from bkctl.backup.model.request import RegionMapLoader
    from bkctl.maintain.compare.comparison_plan import Against
    from bkctl.maintain.compare.difference_counts import Since
    from bkctl.maintain.verify.subset import Subset
    from bkctl.maintain.verify.verifier import Verification
    from bkctl.store.open_store import SourceOptions
    from bkctl.ui.terminal.output import Page

HELP = """\
\b
--level size    every file is there with its size; backupmeta and
                report.json agree; the base backups are there, too.
                Other files in the directory are a notice, not an error
--level sha256  also the SHA-256 of every file (the default)
--level deep    also every block and record: checksums, order, ranges,
                timestamps, counts, crc64xor, and long values

With --against, the backup is also compared with a store, as of the backup's own timestamps; with
--region-map too, keys are missed that lie where the backup has no file. Encrypted files cannot be
checked and are told as damage.

An incremental backup is compared with all it builds on: what the chain shows at its end with what
the store shows as of then. Each key that differs is told with its cause, where there is a trace of
one. Keys of which the store no longer has what they were, as garbage collection has come past the
backup's end, are counted by themselves, and are no difference. How far it has come is what
--gc-safe-point says, or --pd; without either it is concluded from what the store has left.

With --against given more than once, the stores are one cluster: what is compared is what a backup
of them would read, each region where the raft log is the newest. With --region-map store that holds
of a single store, too. Keys that no store can tell are an error (--allow-minority compares with
what fewer than a majority of a region's voters have).

With --subset 2/7, only the second of seven parts of each backup's files is read. Parts have about
as many bytes each, and a file stays in its own: seven runs read all. With --subset 5%, it is the
next 5% each day. Descriptions, names and sizes are checked of all files all the same.

For a br log backup, verify reports the time range and checks the presence and the size of the data
files, at every level.

With --all or several names, --json prints a list. With --store-id, the newest or --all are those of
one store.

\b
Example:
  bkctl verify --storage local:///backups --level deep
  bkctl verify --storage local:///backups --all --json
  bkctl verify --storage local:///backups --all --subset "$(date +%u)/7"
  bkctl verify 20261123T101500.000Z-full --against /var/lib/tikv --region-map store

\b
Exit codes: 0 whole; 1 not finished, a file or worker failed; 2 no such
backup, bad option; 5 damaged, or not what the store has; 129/130/143 interrupted.
"""
_MAX_SHOWN = 50

Names = Annotated[
    list[str] | None, typer.Argument(metavar="[NAME]...", help="Backups; default: the newest.")
]
LevelOption = Annotated[Level, options.option("--level", help="How thoroughly files are checked.")]
All = Annotated[bool, typer.Option("--all", help="Verify every complete backup.")]
SubsetOption = Annotated[
    str | None,
    options.option(
        "--subset", metavar="PART", help="Read only a part of the files: 2/7, or 5% each day anew."
    ),
]
AgainstDbs = Annotated[
    list[str] | None,
    options.option(
        "--against",
        metavar="DB",
        help="A store to compare with; given more than once, or as a pattern: those of a cluster.",
    ),
]
Pd = Annotated[
    str | None,
    options.option(
        "--pd", metavar="URL", help="Ask this PD for --region-map pd, and for the GC safe point."
    ),
]
GcSafePoint = Annotated[
    int | None,
    options.option(
        "--gc-safe-point",
        metavar="TS",
        parser=options.parse_ts,
        help="Up to where garbage collection has come in the store; default: what --pd says.",
    ),
]


def verify(
    *,
    names: Names = None,
    backups: Backups,
    every: All = False,
    level: LevelOption = Level.SHA256,
    subset: SubsetOption = None,
    against: AgainstDbs = None,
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
    """Verify backups and show what is wrong with them."""
    from bkctl.maintain.verify.verifier import Verifier, failed_verification
    from bkctl.ui.progress.listeners import make_listener

    if every and names:
        raise UsageError("--all and names exclude each other; give one of them")
    part = None if subset is None else _subset(subset, level, is_against=bool(against))
    openings = access.openings(against, name="--against")
    secured = tls.make()
    load = region_map_loader(region_map or "store", pd=pd, tls=secured)
    safe_point = partial(_safe_point, gc_safe_point, pd, secured)
    store = _against(openings, region_map, load, access.allow_minority, safe_point)
    cipher = encryption.cipher()
    spec = backups.spec(cipher)
    found: list[Verification] = []
    count = bounded_jobs(jobs)
    with Verifier(spec, level, count, cipher, allow_gaps=allow_gaps, subset=part) as verifier:
        chosen = verifier.all_names(backups.store_id) if every else names or [LATEST]
        chosen = [verifier.newest(backups.store_id) if name == LATEST else name for name in chosen]
        for name in (several := list(dict.fromkeys(chosen))):
            try:
                with naming_region_map(region_map or ""):
                    listener = telling_jobs(make_listener(progress.value), jobs)
                    found.append(verifier.verify(name, listener, store))
            except BkctlError as e:
                if len(several) == 1:
                    raise
                found.append(failed_verification(name, level, e))
            if not output.json:
                if found[-1].status != "ok" or found[-1].holes or found[-1].uncovered:
                    know_tables(spec, name, cipher)
                _print(Page.of_stdout(), found[-1])
    documents = [verification.to_json_dict() for verification in found]
    document = documents if every or len(names or ()) > 1 else documents[0]
    _tell(found, document)
    if output.json:
        print_json(document)
    code = _exit_code(found)
    if code:
        raise typer.Exit(code)


def _tell(found: list[Verification], document: object) -> None:
    """Tell those who watch over it, and a log for machines."""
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
    tasks.tell(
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
        yield Failure("other", f"{found.name}: {count:,} keys are not as in the store")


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
            "the regions of several stores are those of their own records; give --region-map "
            "store, or leave it out"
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
    """Up to where garbage collection has come; None where nobody says."""
    if given is not None or pd is None:
        return given
    from bkctl.regions.safe_point import fetch_gc_safe_point

    try:
        return fetch_gc_safe_point(pd, tls)
    except UsageError as e:
        options.notify(f"how far garbage collection has come is not known: {e}")
        return None


def _subset(text: str, level: Level, *, is_against: bool) -> Subset:
    from bkctl.maintain.verify.subset import parse_subset

    try:
        part = parse_subset(text, time.time())
    except UsageError as e:
        raise UsageError(f"--subset: {e}") from None
    if level is Level.SIZE or is_against:
        given = "--against compares all keys" if is_against else "--level size reads no file"
        raise UsageError(f"{given}; leave --subset out")
    return part


def _exit_code(found: list[Verification]) -> int:
    states = {verification.status for verification in found}
    if states & {"damaged", "differs"}:
        return 5
    return 1 if "failed" in states else 0


def _print(page: Page, found: Verification) -> None:
    verdict = {
        "ok": "whole" if found.part_read is None else "whole as far as it was read",
        "damaged": format_count(len(found.damages), "thing") + " wrong",
        "differs": "whole, but not what the store has",
        "failed": "not verified",
    }[found.status]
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
    for error in found.errors[:_MAX_SHOWN]:
        page.line(f"  error: {with_names(str(error))}")
    _print_rest(page, len(found.errors) - _MAX_SHOWN)
    for notice in found.notices:
        page.line(f"  notice: {notice}")
    for hole in found.holes if found.status != "damaged" else ():
        page.line(f"  gap: {with_names(str(hole))}")
    if found.uncovered:
        keys = with_names(str(found.uncovered))
        page.line(f"  not in it, as it never covered them: keys {keys}")
    if found.differences is not None:
        _print_differences(page, found)


def _print_differences(page: Page, found: Verification) -> None:
    differences = found.differences
    if differences is None:
        return
    count = format_count(differences.total, "key")
    page.line(f"  {count} differ{'s' if differences.total == 1 else ''} from the store")
    for difference in differences.first:
        shown = describe_key(difference.raw_key, "(empty)")
        why = difference.cause.phrase if difference.cause is not None else ""
        what = f"{difference.what}: {why}" if why else difference.what
        page.line(f"    {key_in_hex(difference.raw_key)} ({shown}): {what}")
    for cause, total in (differences.causes or {}).items():
        page.line(f"  of them {total:,}: {cause.phrase or 'nothing tells why'}")
    for line in _since(differences.since):
        page.line(f"  {line}")
    if differences.alone:
        page.line(f"  compared without what it builds on: {differences.alone}")


def _since(since: Since) -> Iterator[str]:
    """What cannot be told of a chain any more, as the store has moved on."""
    if since.changed:
        have = "has" if since.changed == 1 else "have"
        yield (
            f"{format_count(since.changed, 'key')} {have} changed since, and the store no longer "
            "has what they were"
        )
    if since.gone:
        are = "is" if since.gone == 1 else "are"
        yield (
            f"{format_count(since.gone, 'key')} {are} gone from the store: deleted since, or "
            "before, with the delete record collected before a backup saw it; nothing tells which"
        )
    if since.expired:
        have = "has" if since.expired == 1 else "have"
        yield f"{format_count(since.expired, 'key')} {have} expired since"


def _print_rest(page: Page, more: int) -> None:
    if more > 0:
        page.line(f"  and {more:,} more (see --json)")
