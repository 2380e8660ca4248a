"""Find the Regions that cannot serve, because too many of their voters are down.

No one resolves the locks of their unfinished transactions. The outcome can be inferred from the
stores' files only if no TiKV runs, because a store that comes back would let a transaction go on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import ClusterError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.security import Tls

if TYPE_CHECKING:
    from bkctl.clients.pd import PdClient

_ANSWER_SECONDS, _PD_SECONDS, _THREADS = 2.0, 10.0, 32
_OF_JOINT_CONFIGURATIONS = ("Voter", "IncomingVoter"), ("Voter", "DemotingVoter")

RegionVoters = tuple[KeyRange, Sequence[Collection[int]]]
"""A Region's encoded keys, and the store IDs of each set of voters of which it needs a quorum."""


class Outage(Struct, frozen=True):
    """Of a cluster's `total` Regions, `regions` cannot serve. They have the encoded `keys`."""

    keys: KeySet
    regions: int
    total: int

    @property
    def serves_most(self) -> bool:
        """Whether most Regions still serve, so that stopping the cluster has a cost."""
        return 2 * self.regions < self.total

    def __str__(self) -> str:
        return f"{self.regions:,} of {self.total:,} Regions have no quorum of running stores"

    @property
    def advice(self) -> str:
        """The sentences that say how to back up such a cluster."""
        text = (
            f"{self}, so the cluster cannot resolve their locks. To save every acknowledged "
            "transaction, stop TiKV on all stores (tiup cluster stop NAME -R tikv), and run the "
            "command again"
        )
        other = ". To stop nothing, add --skip-damaged, which omits and lists the locked keys"
        return text + other * self.serves_most


def outage_among(regions: Iterable[RegionVoters], down: Collection[int]) -> Outage | None:
    """Return the `regions` that have no quorum without the stores `down`, if there are any."""
    dead, total = [], 0
    for keys, groups in regions:
        total += 1
        if any(2 * sum(e not in down for e in own) <= len(own) for own in groups if own):
            dead.append(keys)
    return Outage(KeySet.of(dead), len(dead), total) if dead else None


def fetch_outage(urls: str, tls: Tls | None, down: Collection[int] = ()) -> Outage | None:
    """Return the cluster's outage, or None if it has none or PD does not answer.

    Besides those in `down`, a store is down if neither PD nor this machine gets its answer. A new
    PD leader has had no heartbeats yet, and a firewall can be between this machine and TiKV.
    """
    from bkctl.clients.pd import PdClient
    from bkctl.clients.pd_http.store_states import fetch_store_states

    if not ((doubtful := fetch_store_states(urls, tls).doubtful) or down):
        return None
    try:
        with PdClient(urls, tls, seconds=_PD_SECONDS) as pd:
            down = {*down, *_silent_among(pd, doubtful)}
            regions = (
                (
                    KeyRange(each.start_key, each.end_key),
                    [
                        [peer.store_id for peer in each.peers if peer.role in roles]
                        for roles in _OF_JOINT_CONFIGURATIONS
                    ],
                )
                for each in (pd.scan_regions(b"") if down else ())
            )
            return outage_among(regions, down)
    except (ClusterError, UsageError):
        return None


def find_silent_stores(urls: str, tls: Tls | None) -> set[int]:
    """Return the IDs of the stores that do not answer this machine; none if PD does not answer."""
    from bkctl.clients.pd import PdClient
    from bkctl.clients.pd_http.store_states import fetch_store_space

    try:
        addresses = {n: each.address for n, each in fetch_store_space(urls, tls).items()}
        with PdClient(urls, tls, seconds=_PD_SECONDS) as pd:
            return _silent_among(pd, addresses)
    except (ClusterError, UsageError):
        return set()


def find_hung_stores(urls: str, tls: Tls | None, running: Collection[int]) -> set[int]:
    """Return those of the stores with a `running` TiKV that answer neither PD nor this machine."""
    from bkctl.clients.pd import PdClient
    from bkctl.clients.pd_http.store_states import fetch_store_states

    doubtful = {n: e for n, e in fetch_store_states(urls, tls).doubtful.items() if n in running}
    if not doubtful:
        return set()
    try:
        with PdClient(urls, tls, seconds=_PD_SECONDS) as pd:
            return _silent_among(pd, doubtful)
    except (ClusterError, UsageError):
        return set()


def _silent_among(pd: PdClient, addresses: Mapping[int, str]) -> set[int]:
    with pd.threads(_THREADS, "outage") as pool:
        answers = pool.map(lambda e: pd.channels.answers(e, _ANSWER_SECONDS), addresses.values())
        return {n for n, answer in zip(addresses, answers, strict=True) if not answer}
