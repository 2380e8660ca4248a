"""A host gets only the changes of the keys that are still needed."""

from types import SimpleNamespace

from bkctl.remote.dask.remote import RemoteSource
from bkctl.store.snapshot.space_guard import Needs


def test_the_host_follows_from_the_changes_alone():
    applied, sent = [], []
    host = SimpleNamespace(_sent_needs=Needs(), keep_only=applied.append)

    def run_on_host(call, change):
        sent.append(len(change.spans))
        call(host, change)

    remote = SimpleNamespace(is_live=True, _is_lost=False, _sent_spans=(), run_on_host=run_on_host)
    spans = [(b"%04d" % n, b"%04dz" % n) for n in range(1000)]
    needs = [Needs(("write",), e) for e in (spans, spans, [(b"0002a", b"0002z"), *spans[3:]], [])]
    for each in needs:
        RemoteSource.keep_only(remote, each)
    assert (applied, sent) == (needs, [1000, 0, 4, 998])
