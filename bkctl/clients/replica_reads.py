"""Confirm that a store's replicas are up to date, with an empty replica read from each.

A replica answers a read only when it has applied every write that was acknowledged before the
request. A follower first asks the leader for its commit index, and a leader needs its lease or a
quorum. Applied writes are in the WAL file, because TiKV does not buffer it. Source: `read_index`
and `ready_to_handle_unsafe_replica_read` in TiKV's components/raftstore/src/store/peer.rs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from bkctl.clients.pd import PdClient, StoreInfo, describe_rpc_error
from bkctl.codec.proto import kvrpcpb_pb2, tikvpb_pb2
from bkctl.errors import CancelledError, ClusterError
from bkctl.regions.region import Region
from bkctl.store.datadir.owner import ProvedReplica

# A read wakes a hibernated Region, so only this many are in flight on a store.
_BATCH = 256
_ANSWER_SECONDS = 5.0
_MOST_TIMEOUTS = 2
# The pauses in which PD learns of a split, a merge or a new leader.
_PAUSES = (0.0, 0.05, 0.2, 0.5, 1.0, 2.0)

_Replica = tuple[Region, int]
"""A Region, and the ID of its peer on the store."""


class ReplicaReads:
    """Sends replica reads to one store, to confirm that its voting replicas are up to date."""

    def __init__(self, pd: PdClient, store: StoreInfo, is_cancelled: Callable[[], bool]) -> None:
        self._pd, self._store, self._is_cancelled = pd, store, is_cancelled
        self._proved: list[ProvedReplica] = []
        self._timeouts, self._reason = 0, ""

    def prove(self, regions: Iterable[Region]) -> tuple[ProvedReplica, ...]:
        """Return the store's replicas of `regions`, once replica reads show them to be current.

        `regions` may be outdated. Raise ClusterError if some replica does not answer.
        """
        left = self._read(regions)
        for pause in _PAUSES:
            if left:
                self._pd.wait(pause)
                left = self._read(self._look_up(left))
        if left:
            raise ClusterError(self._reason)
        return tuple(self._proved)

    def _look_up(self, outdated: Sequence[Region]) -> Iterable[Region]:
        spans: list[list[bytes]] = []
        for each in outdated:
            if spans and spans[-1][1] == each.start_key != b"":
                spans[-1][1] = each.end_key
            else:
                spans.append([each.start_key, each.end_key])
        return {each.id: each for span in spans for each in self._pd.scan_regions(*span)}.values()

    def _read(self, regions: Iterable[Region]) -> list[Region]:
        """Read from the store's replicas of `regions`, and return the Regions that failed."""
        peers = ((each, each.peer_on(self._store.id)) for each in regions)
        replicas = [
            (region, peer.id)
            for region, peer in peers
            if peer is not None and peer.role != "Learner" and not peer.is_witness
        ]
        # The timestamp is new, so that no read index that the store has cached can satisfy it.
        ts, failed = self._pd.tso(), []
        for first in range(0, len(replicas), _BATCH):
            if self._is_cancelled():
                raise CancelledError(0)
            batch = replicas[first : first + _BATCH]
            answered = set(self._answers(batch, ts))
            for number, (each, peer_id) in enumerate(batch):
                if number in answered:
                    keys = each.start_key, each.end_key
                    self._proved.append(ProvedReplica(*keys, each.id, each.epoch.version, peer_id))
                else:
                    failed.append(each)
        return failed

    def _answers(self, batch: Sequence[_Replica], ts: int) -> Iterator[int]:
        """Yield the positions in `batch` of the replicas that answer without any error."""
        import grpc

        from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub

        stub, left = TikvStub(self._pd.channels.to(self._store.address)), len(batch)
        call = stub.BatchCommands(iter([self._request(batch, ts)]), timeout=_ANSWER_SECONDS)
        self._reason = self._reason or "a replica does not answer"
        try:
            for message in call:
                for number, response in zip(message.request_ids, message.responses, strict=True):
                    answer = response.BatchGet
                    if (
                        not response.HasField("BatchGet")
                        or answer.HasField("error")
                        or answer.pairs
                    ):
                        raise ClusterError("the store does not serve transactional reads")
                    if answer.HasField("region_error"):
                        self._reason = (
                            f"Region {batch[number][0].id} cannot serve a read on this store"
                        )
                    else:
                        yield number
                if not (left := left - len(message.request_ids)):
                    return
        except grpc.RpcError as e:
            self._timeouts += 1
            if self._timeouts >= _MOST_TIMEOUTS:
                raise ClusterError(f"a replica does not answer ({describe_rpc_error(e)})") from None
        finally:
            call.cancel()

    def _request(self, batch: Sequence[_Replica], ts: int) -> tikvpb_pb2.BatchCommandsRequest:
        request = tikvpb_pb2.BatchCommandsRequest(request_ids=range(len(batch)))
        shared = kvrpcpb_pb2.BatchGetRequest(version=ts)
        shared.context.replica_read, shared.context.request_source = True, "external_bkctl"
        context, epoch, peer = shared.context, shared.context.region_epoch, shared.context.peer
        peer.store_id = self._store.id
        for region, peer_id in batch:
            context.region_id, peer.id = region.id, peer_id
            epoch.conf_ver, epoch.version = region.epoch.conf_ver, region.epoch.version
            request.requests.add().BatchGet.CopyFrom(shared)
        return request
