"""The checks of a cluster before and after a restore."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bkctl.clients.checksum import Sums
from bkctl.codec.crc64 import crc64
from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS, KeyRange
from bkctl.maintain.fetch.download import PlannedFile
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_excerpt import ChainExcerpt, ExcerptLayer
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster import verify
from bkctl.restore.cluster.checks import preflight
from bkctl.restore.cluster.checks.preflight import Layout, check_clock, check_empty
from bkctl.restore.cluster.verify import RangeDifference
from bkctl.restore.plan import RestoreRequest

TXN = Layout(0, False, "default")


@pytest.fixture
def pd(monkeypatch):
    """Return a PD whose cluster has the keys c and m, and had g. gRPC would not survive a fork."""
    pd = SimpleNamespace(tso=lambda: 5)
    visible = {b"c": b"value", b"m": b"value"}
    kinds = {b"c": b"P", b"e": b"R", b"g": b"D", b"m": b"P"}
    records = {encode(key) + bytes(8): kind + b"\1" for key, kind in kinds.items()}

    def pages(pairs, start, end):
        assert isinstance(end, bytes)
        if found := [key for key in pairs if start <= key and (not end or key < end)]:
            yield ByteStrings.of(found), ByteStrings.of([pairs[key] for key in found])

    def pages_at(stores, ts, start, end):
        assert (stores.pd, ts) == (pd, 5)
        return pages(visible, start, end)

    def raw_pages(stores, family, start, end, *, is_mvcc=True):
        assert (stores.pd, stores.is_encoded) == (pd, False)
        return pages(records if family == "write" else {}, start, end)

    monkeypatch.setattr(preflight, "pages_at", pages_at)
    monkeypatch.setattr(preflight, "raw_pages", raw_pages)
    return pd


def keys(text):
    return KeyRange(*(each.encode() for each in text.split("-")))


def planned(text, number=0, backup="full", totals=(0, 0, 0), **more):
    own = keys(text)
    file = BackupFile("f", b"", own.start_key, own.end_key, 0, 9, *totals, "write", 1)
    return PlannedFile(number, backup, "f", file, "write", **more)


def test_every_range_must_be_empty(pd):
    def check(*texts, layout=TXN):
        check_empty(pd, layout.connect(pd), layout, [*map(keys, texts)])

    check("-c", "d-g", "h-m", "n-")
    with pytest.raises(UsageError, match=r"contains key 6D\."):
        check("-c", "d-g", "h-")
    with pytest.raises(UsageError, match=r"deleted key 6700000000000000F8\."):
        check("-c", "d-h")
    check("d-h", layout=Layout(0, True, "default"))
    with pytest.raises(UsageError, match="contains key 67"):
        check("-c", "f-h", layout=Layout(0, True, "write"))


def test_the_clock_must_be_past_the_backup():
    check_clock(SimpleNamespace(tso=lambda: 6), 5)
    with pytest.raises(UsageError, match="clock is at 5"):
        check_clock(SimpleNamespace(tso=lambda: 5), 5)


@pytest.mark.parametrize("wrong", [{}, {"kvs": 2}, {"size": 5}, {"crc64xor": 1}])
def test_each_total_is_compared(pd, wrong):
    found = Sums(crc64(b"cvalue"), 1, 6)
    expected = replace(found, **wrong)
    difference = RangeDifference(keys("a-d"), expected, found) if wrong else None

    def compare(text, sums, *pairs):
        known = verify.Expected(keys(text), sums, verify._digest_of_first(pairs))
        return verify._Comparison(keys(text), known, TXN, 5, 0).run(pd, None)

    assert compare("a-d", expected, (b"c", b"value")) == (1, difference)
    assert compare("a-d", found, (b"c", b"other"))[1] is not None
    assert compare("d-f", Sums()) == (0, None)


@pytest.mark.parametrize(
    ("files", "ranges"),
    [
        ("c-e a-d g-h", {"a-c": [1], "c-d": [0, 1], "d-e": [0], "g-h": [2]}),
        ("c- -d", {"-c": [1], "c-d": [0, 1], "d-": [0]}),
        ("b- b-", {"b-": [0, 1]}),
        ("-b", {"-b": [0]}),
        ("-", {"-": [0]}),
    ],
)
def test_every_restored_key_is_in_one_range(files, ranges):
    found = verify.split_at_file_boundaries([planned(e, n) for n, e in enumerate(files.split())])
    assert [(each.keys, [file.number for file in each.files]) for each in found] == [
        (keys(text), numbers) for text, numbers in ranges.items()
    ]


def test_only_whole_files_of_a_full_backup_give_the_totals():
    def totals(*files, layout=TXN):
        what = RestoreRequest(BackupChoice(None), Path())
        chain = SimpleNamespace(backups=(), coverage=SimpleNamespace(usable=()))
        layers = []
        for name in dict.fromkeys(each.backup for each in files):
            own = tuple(each.file for each in files if each.backup == name)
            copies = {each.file.name: each.repaired for each in files if each.repaired}
            layers.append(
                ExcerptLayer(int(name != "full"), name, False, None, own, ALL_KEYS, copies)
            )
        excerpt = ChainExcerpt(keys("a-c"), tuple(layers), None)
        return verify.ReadBack(what, chain, chain, layout)._totals_from_backupmeta(excerpt)

    one, two = planned("a-c", totals=(3, 1, 10)), planned("a-c", totals=(5, 2, 20))
    for layout in TXN, Layout(2, False, "default"), Layout(0, True, "default"):
        assert totals(one, two, layout=layout) == Sums(6, 3, 30)
    assert totals(planned("a-c")) == Sums()
    assert totals(one, layout=Layout(1, True, "default")) is None
    assert totals(planned("a-c", totals=(0, 1, 10))) is None
    assert totals(planned("a-c", backup="incremental")) is None
    for other in (
        planned("a-d"),
        planned("a-c", backup="other"),
        planned("a-b"),
        planned("a-c", repaired="copy"),
    ):
        assert totals(one, other) is None


def test_a_chain_is_read_for_its_totals_without_expired_pairs(pd, monkeypatch):
    batch = PairBatch.of_columns(ByteStrings.of([b"c"]), ByteStrings.of([b"value"]))
    monkeypatch.setattr(ChainExcerpt, "batches", lambda _, storage, reads_all: storage)
    monkeypatch.setattr(verify, "unexpired", lambda batches, now: iter(batches[now:]))
    chain = verify.ExpectedSource(ChainExcerpt(keys("a-d"), (), None), None)
    assert verify._Comparison(keys("a-d"), chain, TXN, 5, 1).run(pd, [batch] * 2) == (1, None)
