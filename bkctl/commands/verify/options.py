"""Declare the options of `bkctl verify`."""

from __future__ import annotations

from typing import Annotated

import typer

from bkctl.commands.framework.declare import (
    AllowGaps,
    Jobs,
    Progress,
    ProgressMode,
    only_if_given,
    option,
    parse_ts,
)
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.source.region_map import RegionMapFrom
from bkctl.commands.options.source.store import SourceAccess
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.options.stored.repository import Backups
from bkctl.verify.level import Level

Names = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[NAME]...", help="Names of the backups to verify (default: the newest chains)."
    ),
]
LevelOption = Annotated[
    Level,
    option(
        "--level",
        help=(
            "How thoroughly to check backup files: by size, by SHA-256, every record (deep), or "
            "also rows against indexes."
        ),
    ),
]
All = Annotated[bool, option("--all", help="Verify every complete backup.")]
Adopt = Annotated[
    bool | None,
    typer.Option(
        "--adopt",
        callback=only_if_given,
        help=(
            "Check encrypted backups that have no HMAC, and their bases, at --level deep, and "
            "trust the valid ones from now on. This option is read only from the command line."
        ),
    ),
]
SubsetOption = Annotated[
    str | None,
    option(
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
    option(
        "--against",
        metavar="DB",
        help=(
            "Compare the backup with the TiKV store in this directory. For several stores of "
            "one cluster, repeat the option or use a pattern. With --topology, omit the "
            "directory."
        ),
    ),
]
NoAgainst = Annotated[
    bool | None,
    typer.Option(
        "--no-against",
        callback=only_if_given,
        help=(
            "Compare with no store, so that --topology only names the hosts that read the backup. "
            "This option is read only from the command line."
        ),
    ),
]
Pd = Annotated[
    str | None,
    option(
        "--pd",
        metavar="URL",
        help="PD address, used for --region-map pd and to get the GC safe point.",
    ),
]
GcSafePoint = Annotated[
    int | None,
    option(
        "--gc-safe-point",
        metavar="TS",
        parser=parse_ts,
        help=(
            "The cluster's GC safe point, for a comparison with --against. The store may no "
            "longer have versions older than this. Default: fetched from --pd."
        ),
    ),
]


class VerifyOptions(OptionGroup, frozen=True):
    """Options

    All options of `bkctl verify`, in the order of its help.
    """

    names: Names = None
    backups: Backups = Backups()
    log_backup: LogOptions = LogOptions()
    every: All = False
    adopt: Adopt = False
    level: LevelOption = Level.SHA256
    subset: SubsetOption = None
    against: AgainstDbs = None
    no_against: NoAgainst = False
    hosts: TopologyOptions = TopologyOptions()
    region_map: RegionMapFrom = None
    pd: Pd = None
    tls: TlsOptions = TlsOptions()
    gc_safe_point: GcSafePoint = None
    jobs: Jobs = None
    allow_gaps: AllowGaps = False
    access: SourceAccess = SourceAccess()
    encryption: Encryption = Encryption()
    progress: Progress = ProgressMode.AUTO
    output: Output = Output()
