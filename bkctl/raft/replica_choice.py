"""Selects, for each Region, a replica with all acknowledged writes, by the rule of Raft elections.

A write is acknowledged once a quorum (a majority of the Region's voters) has it in the Raft log. If
a quorum is available, the log with the greatest (last term, last index) has every acknowledged
write, and all of its entries are treated as committed ("decided"). Logs with the same last term are
prefixes of one another (Raft's log matching), so they are decided to their ends too.

The set of voters is itself changed by log entries. Replicas are therefore selected before the logs
are applied, and again afterwards, until nothing changes (`bkctl.raft.replica_selection`).

A peer that was removed from its store lost its log, and counts as unavailable. A peer that the
store has not created yet has no log, and counts as available. The source of a merge accepts no
writes, but the target does after the merge, so the source is used only if the target's log shows
that the merge has not happened. Source: the Raft paper, 5.4; TiKV's components/snap_recovery, which
does the same.

A replica that the running cluster has proved to be current needs no quorum. A store whose Raft log
was not read counts toward none.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache

from msgspec import Struct
from msgspec.structs import replace

from bkctl.raft.histories import without_old_tombstones
from bkctl.raft.raft_apply.proved import ProvedKeys, mark_proved
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.store.datadir.proof import Proof


class ReplicaCandidate(Struct, frozen=True, gc=False):
    """One of the replicas from which a Region could be backed up.

    `number` is the position of the replica's store in the list of stores.
    """

    number: int
    replica_status: ReplicaStatus

    @property
    def log(self) -> tuple[int, int]:
        """The (term, index) of the replica's last Raft entry; a newer log has a higher pair."""
        return self.replica_status.last_term, self.replica_status.last_index


class Choice(Struct, frozen=True, gc=False):
    """The result of selecting the replica from which one Region is backed up.

    - `config`: the newest record of the Region on any store, which says who the voters are.
    - `best`: the selected replica, or None if no voter's Raft log is available.
    - `decided`: the positions, in the list of stores, of the stores whose log of this Region
      counts as committed up to its last entry.
    - `lacking`: a message that names the missing voters, or "" if there is a Raft quorum.
    - `unfit`: the reason why the selected replica cannot be read, or "" if it can.
    - `is_troubled`: whether that reason is an error in applying the Raft log.
    - `proved`: the positions of the stores whose replicas the running cluster has proved to be
      current. Any of them can be read, and no log is `decided` then.
    """

    region_id: int
    config: ReplicaStatus
    best: ReplicaCandidate | None
    decided: tuple[int, ...]
    lacking: str
    unfit: str
    is_troubled: bool = False
    proved: tuple[int, ...] = ()

    @property
    def has_majority(self) -> bool:
        """Whether a Raft quorum is available for the Region.

        If so, the selected replica has every acknowledged write.
        """
        return not self.lacking

    @property
    def why(self) -> str:
        """A short explanation of why this replica was selected."""
        if self.best is None:
            return "no voter's Raft log is available"
        if self.proved:
            return "proved current by the cluster"
        term, index = self.best.log
        voters = len(self.config.voters)
        if voters == 1:
            return "the only voter"
        count = len(self.decided)
        same = "alone" if count == 1 else f"with {count - 1} more of that term"
        return f"has the newest log (term {term}, index {index}), {same}"


def choose(
    surveys: Sequence[Sequence[ReplicaStatus]], store_ids: Sequence[int], *, allow_minority: bool
) -> dict[int, Choice]:
    """Select the replica to back up for each Region, and return the selections by Region ID.

    As in a Raft election, the voter with the newest log is selected. Regions that were merged into
    another, or that a proof leaves out, are omitted. With `allow_minority`, a non-voting replica is
    used if no voter is available.

    `surveys` has one list per store, in the order of `store_ids`, with the status of each replica
    on that store.
    """
    numbers = {store_id: n for n, store_id in enumerate(store_ids) if not is_by_proof(surveys[n])}

    @cache
    def proved_keys() -> ProvedKeys:
        return ProvedKeys(each for survey in surveys for each in survey if each.is_proved)

    regions: dict[int, list[ReplicaCandidate]] = {}
    for number, survey in enumerate(surveys):
        for replica_status in survey:
            regions.setdefault(replica_status.region_id, []).append(
                ReplicaCandidate(number, replica_status)
            )
    found: dict[int, Choice] = {}
    for region_id, replicas in regions.items():
        known = [each for each in replicas if each.replica_status.state != "absent"]
        if not known:
            continue  # an unapplied split creates the Region, or it no longer exists
        config = max(known, key=_newness).replica_status
        if config.is_gone:
            kept = without_old_tombstones({store_ids[e.number]: e.replica_status for e in known})
            known = [each for each in known if store_ids[each.number] in kept]
            config = max(known, key=_newness).replica_status
        if config.is_merged:
            continue
        if len(numbers) < len(surveys):
            if proved := _proved_replicas(known, config, proved_keys):
                best, stores = proved[0], tuple(each.number for each in proved)
                found[region_id] = Choice(
                    region_id, best.replica_status, best, (), "", "", proved=stores
                )
                continue
            newest = (e.replica_status for e in known if e.replica_status.version == config.version)
            if not all(each.is_asked for each in newest) or proved_keys().supersede(config):
                continue
        choice = _choose(region_id, config, replicas, numbers)
        if choice.best is None and allow_minority:
            choice = _without_voters(choice, replicas)
        found[region_id] = choice
    if not allow_minority:
        _reject_possibly_merged(found, regions)
    return found


def accept_proved(choices: Mapping[int, Choice], proof: Proof) -> dict[int, Choice]:
    """Return the `choices` made from Raft logs, with the quorum waived where `proof` holds."""
    alone = {
        choice.region_id: best
        for choice in choices.values()
        if choice.lacking
        and (best := choice.best) is not None
        and best.replica_status.applied_to <= best.replica_status.commit
    }
    found = dict(choices)
    for each in mark_proved((best.replica_status for best in alone.values()), proof):
        if each.is_proved:
            stores = (alone[each.region_id].number,)
            found[each.region_id] = replace(
                found[each.region_id], lacking="", decided=(), proved=stores
            )
    return found


def is_by_proof(statuses: Sequence[ReplicaStatus]) -> bool:
    """Return whether a store's replicas were checked against a proof, instead of its Raft log."""
    return bool(statuses) and statuses[0].is_proved is not None


def _proved_replicas(
    replicas: Sequence[ReplicaCandidate], config: ReplicaStatus, keys: Callable[[], ProvedKeys]
) -> list[ReplicaCandidate]:
    """Return those `replicas` of one Region that are known to have every acknowledged write.

    The running cluster has confirmed either these replicas, or the replicas from which they were
    split or merged; `keys` returns all confirmed key ranges. Only the replicas with the highest
    epoch version are returned. `config` is the newest record of the Region on any store.
    """
    proved = [each for each in replicas if each.replica_status.is_proved]
    if newest := [each for each in proved if each.replica_status.version == config.version]:
        return newest
    # A split or merge has happened between the stores' snapshots.
    for each in replicas:
        status = each.replica_status
        if status.has_data and not (status.is_proved or status.trouble) and keys().precede(status):
            proved.append(each)
    version = max((each.replica_status.version for each in proved), default=0)
    return [each for each in proved if each.replica_status.version == version]


def _reject_possibly_merged(
    found: dict[int, Choice], regions: Mapping[int, Sequence[ReplicaCandidate]]
) -> None:
    """Refuse to back up Regions with a pending merge that may have completed on another store.

    `found` has the selected replica of each Region, and `regions` has all replicas, both by Region
    ID. A Region is refused by setting `unfit` in its entry in `found`.
    """
    has_changed = True
    while has_changed:
        has_changed = False
        for region_id, choice in found.items():
            reason = "" if choice.unfit else _merge_uncertainty(choice, found, regions)
            if reason:
                found[region_id] = replace(choice, unfit=reason)
                has_changed = True


def _newness(replica: ReplicaCandidate) -> tuple[int, int, bool, bool]:
    replica_status = replica.replica_status
    # Within one epoch, a tombstone is the later record.
    return (
        replica_status.version,
        replica_status.conf_ver,
        replica_status.is_merged,
        replica_status.is_gone,
    )


def _merge_uncertainty(
    choice: Choice, choices: Mapping[int, Choice], regions: Mapping[int, Sequence[ReplicaCandidate]]
) -> str:
    """Check whether a Region that is preparing to merge may already have been merged.

    Return the reason for the doubt as a message, or "" if the Region is certainly not merged.
    `choice` is this Region's selected replica. By Region ID, `choices` has every Region's selected
    replica, and `regions` all of its replicas.
    """
    best = choice.best
    if (
        best is None
        or choice.proved
        or best.replica_status.state != "merging"
        or best.replica_status.merge_target is None
    ):
        return ""
    target_id, version = best.replica_status.merge_target
    target = choices.get(target_id)
    text = f"the Region may already have been merged into Region {target_id}:"
    if target is None or target.best is None or target.unfit or not target.has_majority:
        return f"{text} the state of the target Region is not known"
    if target.best.replica_status.version <= version:
        return ""
    # The target has changed since. If its log had committed the merge, this Region would be a
    # tombstone on that store.
    still_exists = any(
        each.number == target.best.number
        and not each.replica_status.is_gone
        and each.replica_status.state != "absent"
        for each in regions[choice.region_id]
    )
    return (
        "" if still_exists else f"{text} the target Region has changed since the merge was prepared"
    )


def _choose(
    region_id: int,
    config: ReplicaStatus,
    replicas: Sequence[ReplicaCandidate],
    numbers: Mapping[int, int],
) -> Choice:
    by_number = {replica.number: replica for replica in replicas}
    voters = dict.fromkeys((*config.voters, *config.outgoing))
    available = [
        store_id
        for store_id in voters
        if (number := numbers.get(store_id)) is not None
        and (
            number not in by_number
            or _is_log_available(by_number[number].replica_status, config, store_id)
        )
    ]
    logs = [
        replica
        for store_id in available
        if (replica := by_number.get(numbers[store_id])) is not None
        and replica.replica_status.last_term
        and not replica.replica_status.is_gone
    ]
    lacking = _describe_missing_quorum(config, available, numbers, by_number)
    if not logs:
        is_troubled = any(replica.replica_status.trouble for replica in replicas)
        return Choice(region_id, config, None, (), lacking, _no_log_reason(replicas), is_troubled)
    best = max(logs, key=lambda each: (each.log, each.replica_status.has_data, -each.number))
    decided = tuple(each.number for each in logs if each.log[0] == best.log[0])
    unfit, is_troubled = _unreadable_reason(best.replica_status), bool(best.replica_status.trouble)
    return Choice(region_id, config, best, decided, lacking, unfit, is_troubled)


def _is_log_available(replica_status: ReplicaStatus, config: ReplicaStatus, store_id: int) -> bool:
    """Return whether a store's replica counts toward its Region's Raft quorum.

    A replica does not count if its Raft log has an error, or if the voter was removed from the
    store. A tombstone left by an earlier peer on the same store does count, because the current
    voter has merely not been created yet. `config` is the newest record of the Region on any store.
    """
    if replica_status.trouble:
        return False
    if not replica_status.is_gone:
        return True
    # The tombstone is either of this peer, or of an earlier one while this peer is not created yet.
    removed = replica_status.peer_on(store_id)
    if removed:
        return removed != config.peer_on(store_id)
    return replica_status.conf_ver < config.conf_ver


def _without_voters(choice: Choice, replicas: Sequence[ReplicaCandidate]) -> Choice:
    """Select a fallback replica, such as a learner, for a Region whose voters are all unavailable.

    Return `choice` updated with the readable replica that has the newest Raft log, or unchanged if
    no replica is readable. The fallback's uncommitted entries are not treated as committed.
    """
    readable = [
        each
        for each in replicas
        if each.replica_status.has_data and not each.replica_status.trouble
    ]
    if not readable:
        return choice
    best = max(readable, key=lambda each: (each.log, -each.number))
    return replace(choice, best=best, unfit="", is_troubled=False)


def _describe_missing_quorum(
    config: ReplicaStatus,
    available: Sequence[int],
    numbers: Mapping[int, int],
    by_number: Mapping[int, ReplicaCandidate],
) -> str:
    """Return a message that names the voters missing for a Raft quorum, or "" if there is a quorum.

    - `config`: the newest record of the Region, which lists its voters.
    - `available`: the IDs of the voting stores whose Raft logs can be read.
    - `numbers`: by store ID, the store's position in the list of stores.
    - `by_number`: by that position, the store's replica of the Region.
    """
    for voters in (config.voters, config.outgoing):
        count = sum(store_id in available for store_id in voters)
        if voters and count * 2 <= len(voters):
            missing = [store_id for store_id in voters if store_id not in available]
            names = ", ".join(
                f"{store_id} (its replica was removed)"
                if (replica := by_number.get(numbers.get(store_id, -1)))
                and replica.replica_status.is_gone
                else str(store_id)
                for store_id in missing
            )
            text = (
                f"no Raft quorum: {count} of the Region's {len(voters)} voters are available, "
                "fewer than a majority"
            )
            return f"{text}; missing: store {names}"
    return "" if config.voters else "the Region's record lists no voters"


def _no_log_reason(replicas: Sequence[ReplicaCandidate]) -> str:
    troubled = next((each for each in replicas if each.replica_status.trouble), None)
    if troubled is not None:
        return troubled.replica_status.trouble
    return "no available store has a voting replica of the Region"


def _unreadable_reason(replica_status: ReplicaStatus) -> str:
    """Return why the replica with the newest log cannot be read, or "" if it can."""
    if replica_status.trouble:
        return replica_status.trouble
    if replica_status.has_data:
        return ""
    if replica_status.role == "witness":
        return "the replica with the newest Raft log is a witness, which holds no data"
    if replica_status.state in ("applying", "unavailable"):
        return (
            "the replica with the newest Raft log is waiting for its data (a Raft snapshot "
            "is in progress)"
        )
    return (
        "the replica with the newest Raft log has no readable data (its state is "
        f"{replica_status.state})"
    )
