"""Declare the options for the cluster's GC safe point and bkctl's service GC safe point."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import notify, option, parse_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.sizes_durations import duration
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.source.gc_hold import GcHold
    from bkctl.source.locks import OnlineCluster


class GarbageCollection(OptionGroup, frozen=True):
    """Garbage collection (GC)

    The options that tell a backup the cluster's GC safe point, or delay GC while the backup runs.
    """

    gc_ttl: Annotated[
        str,
        option(
            "--gc-ttl",
            metavar="SPAN",
            help=(
                "With --pd, set a service GC safe point during the backup and keep it for "
                "this long afterwards, so that the next incremental backup downloads no data. "
                "0s disables it."
            ),
        ),
    ] = "5m"
    gc_safe_point: Annotated[
        int | None,
        option(
            "--gc-safe-point",
            metavar="TS",
            parser=parse_ts,
            help=(
                "The cluster's GC safe point, before which old versions may have been removed. "
                "The backup fails if --end-ts is before the safe point. An incremental backup "
                "that starts before the safe point finds its changes by comparing the store with "
                "the previous backup, and fails if there is none."
            ),
        ),
    ] = None

    def safe_point(self, cluster: OnlineCluster | None, *, pd_has_other_use: bool) -> int | None:
        """Return the cluster's GC safe point from --gc-safe-point, or else from PD.

        Return None if neither --gc-safe-point nor --pd is set. Raise UsageError if both are set,
        since --pd would have no effect. Pass `pd_has_other_use=True` to allow both when the backup
        needs PD for something else, such as its end timestamp, its locks or --region-map pd.
        """
        given = self.gc_safe_point
        if given is not None and cluster is not None and not pd_has_other_use:
            raise UsageError("--gc-safe-point and --pd cannot be used together; specify only one")
        if given is not None:
            return int(given)
        if cluster is None:
            return None
        from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point

        return fetch_gc_safe_point(cluster.pd, cluster.tls)

    def hold(self, cluster: OnlineCluster | None) -> GcHold | None:
        """Return a `GcHold`, which stops GC from removing versions that the backup still needs.

        It does so by registering a service GC safe point in PD. Return None, leaving GC alone, if
        --pd is not set, --gc-safe-point is set, or --gc-ttl is 0. Raise UsageError if --gc-ttl is
        invalid.
        """
        seconds = duration("--gc-ttl", self.gc_ttl)
        if self.gc_safe_point is not None or cluster is None or not seconds:
            return None
        from bkctl.source.gc_hold import GcHold

        return GcHold(cluster, seconds, notify)
