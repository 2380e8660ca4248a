"""The options that say what garbage collection leaves of a backup's window, and how it is held."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import notify, option, parse_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.sizes_durations import duration
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.backup.dispatch.resolve_locks import LivingCluster
    from bkctl.backup.incremental.service_safe_point import GcHold


class GarbageCollection(OptionGroup, frozen=True):
    """Garbage collection"""

    gc_ttl: Annotated[
        str,
        option(
            "--gc-ttl",
            metavar="SPAN",
            help="Have --pd hold garbage collection back for the backup, and for the next one that "
            "long after; 0s: not at all.",
        ),
    ] = "5m"
    gc_safe_point: Annotated[
        int | None,
        option(
            "--gc-safe-point",
            metavar="TS",
            parser=parse_ts,
            help="Up to where garbage collection has come: what may be gone is compared, or "
            "refused.",
        ),
    ] = None

    def safe_point(self, cluster: LivingCluster | None, *, is_asked_more: bool) -> int | None:
        """The safe point to go by: the one given, or PD's if it is asked; UsageError for both.

        `is_asked_more` is whether PD is there for something else as well.
        """
        given = self.gc_safe_point
        if given is not None and cluster is not None and not is_asked_more:
            raise UsageError("--gc-safe-point and --pd exclude each other; give one of them")
        if given is not None:
            return int(given)
        if cluster is None:
            return None
        from bkctl.regions.safe_point import fetch_gc_safe_point

        return fetch_gc_safe_point(cluster.pd, cluster.tls)

    def hold(self, cluster: LivingCluster | None) -> GcHold | None:
        """What holds collection back, where PD is asked about it; UsageError for a bad span."""
        seconds = duration("--gc-ttl", self.gc_ttl)
        if self.gc_safe_point is not None or cluster is None or not seconds:
            return None
        from bkctl.backup.incremental.service_safe_point import GcHold

        return GcHold(cluster, seconds, notify)
