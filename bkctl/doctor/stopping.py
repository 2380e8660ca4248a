"""Decide whether TiKV must be stopped before the backup that the doctor recommends.

The locks of unfinished transactions are resolved by a cluster that serves, or from the files of one
that is stopped. A partial outage allows neither. A store that systemd keeps restarting is seen in
either state, so it counts as running only if it has run throughout the diagnosis, or for minutes.
A store that hangs looks like one that runs, so only PD can tell whether such a cluster serves.
"""

from __future__ import annotations

import time

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.health.outage import Outage, fetch_outage, find_silent_stores
from bkctl.clients.pd_http.store_states import fetch_store_states
from bkctl.doctor.diagnosis import Diagnosis
from bkctl.security import Tls
from bkctl.verdict.notice import Notify

_STABLE_SECONDS = 300
# PD reports a store as up for 20 seconds after its last heartbeat.
_DISCONNECTED_SECONDS = 22
_NO_PD = "PD does not answer. Unless the cluster still serves your applications"
_NO_HURRY = ". Most Regions still serve, so the report will also offer a backup that stops nothing"
_LOCKS_WITHOUT_PD = (
    "transactions hold locks on the running TiKV, and the files do not show whether it serves or "
    "hangs. If the cluster serves your applications, stop nothing, and back up with --pd. If it "
    "does not, stop TiKV on all stores, and kill any that hangs; the last command below then "
    "resolves the locks from the files"
)
_MAY_LOSE_LESS = (
    "the lost keys include those that transactions have locked; run the doctor again after you "
    "have stopped TiKV, because fewer may then be lost"
)


class Stopping(Struct, frozen=True):
    """The `reason` to stop TiKV, as the start of a sentence, and whether most Regions serve."""

    reason: str
    serves_most: bool = False

    @classmethod
    def of(cls, outage: Outage | None) -> Stopping | None:
        """Return the advice for an outage, if there is one."""
        if outage is None:
            return None
        return cls(f"{outage}. To save every acknowledged transaction", outage.serves_most)

    def __str__(self) -> str:
        return f"{self.reason}, first stop TiKV on all stores, so that none runs or restarts"


class ClusterWatch:
    """Looks at the cluster of `pd` before and after the diagnosis; only at the stores if None."""

    def __init__(self, pd: str | None, tls: Tls | None, notify: Notify) -> None:
        """Take the first look, and tell `notify` of an outage, since a diagnosis takes long."""
        self._pd, self._tls, self._began_at = pd, tls, time.monotonic()
        self._started_at = None if pd is None else fetch_store_states(pd, tls).started_at
        if pd is not None:
            is_down = self._started_at is None
            if found := Stopping(_NO_PD) if is_down else Stopping.of(fetch_outage(pd, tls)):
                notify(str(found) + _NO_HURRY * found.serves_most)

    def conclude(self, diagnosis: Diagnosis) -> tuple[Diagnosis, Stopping | None]:
        """Return the diagnosis as it applies after the advised stop, and that advice, if any.

        The backup still `waits_for_locks` only if nothing is known to end them.
        """
        if (rescue := diagnosis.rescue) is None or rescue.is_raw:
            return diagnosis, None
        notes = diagnosis.notes
        if (stopping := self._find(diagnosis)) is not None or self._pd is not None:
            # With PD, a backup waits by default, but gives up sooner if an outage begins.
            rescue = replace(rescue, waits_for_locks=False)
        if rescue.waits_for_locks:
            notes += (_LOCKS_WITHOUT_PD,)
        if stopping is not None and diagnosis.trial.lost and diagnosis.trial.running:
            notes += (_MAY_LOSE_LESS,)
        return replace(diagnosis, rescue=rescue, notes=notes), stopping

    def _find(self, diagnosis: Diagnosis) -> Stopping | None:
        if self._pd is None:
            return Stopping.of(diagnosis.trial.outage)
        if (started_at := fetch_store_states(self._pd, self._tls).started_at) is None:
            return Stopping(_NO_PD)
        restarted = {n for n, at in started_at.items() if (self._started_at or {}).get(n, at) != at}
        recovered = {n for n in restarted if started_at[n] < time.time() - _STABLE_SECONDS}
        down = {
            *diagnosis.trial.stopped,
            *(e.ident.store_id for e in diagnosis.stores if e.ident and not e.is_running),
            *restarted,
        }
        down -= recovered
        outage = fetch_outage(self._pd, self._tls, down)
        unseen = started_at.keys() - {e.ident.store_id for e in diagnosis.stores if e.ident}
        left = self._began_at + _DISCONNECTED_SECONDS - time.monotonic()
        if not outage and left > 0:
            doubtful = (unseen | find_silent_stores(self._pd, self._tls)) - down
            if doubtful and fetch_outage(self._pd, self._tls, down | doubtful):
                time.sleep(left)  # Only PD can tell whether they are down, or cut off from here.
                outage = fetch_outage(self._pd, self._tls, down)
        return Stopping.of(outage)
