"""How a chain's files are cut into pieces, and which pairs a piece's sums include."""

from types import SimpleNamespace

from bkctl.clients.checksum import Sums
from bkctl.codec.crc64 import crc64
from bkctl.confirm.chain import Draft, DraftChain
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.storage.noop import NoopStorage
from tests.support.handmade_backups import MadeBackup, put


def empty_chain():
    return DraftChain(NoopStorage(), Draft(SimpleNamespace(name="b", covered=()), ()), None, None)


def test_changes_without_a_full_backups_file_are_cut_by_size():
    def file(start, is_whole):
        keys = bytes([start]), bytes([start + 1])
        return BackupFile("f", b"", *keys, 0, 1, 0, 1, 1, "write", 40 << 20), is_whole

    chain = empty_chain()
    chain._files = lambda keys: [*(file(n, False) for n in range(1, 6)), file(9, True)]
    found = [(e.keys.span.start_key, e.files_end, bool(e.totals)) for e in chain.pieces(ALL_KEYS)]
    changed = [(b"", b"\3", False), (b"\3", b"\5", False), (b"\5", b"\6", False)]
    assert found == [*changed, (b"\x09", b"\x0a", True)]


def test_sums_omit_the_pairs_between_the_ranges(tmp_path):
    made = MadeBackup(tmp_path)
    made.add("write", [put(key, 9, b"c") for key in (b"a", b"b", b"c")])
    report = SimpleNamespace(
        name="b", end_ts=9, covered=[SimpleNamespace(keys=ALL_KEYS.span, start_ts=0)]
    )
    chain = DraftChain(made.storage, Draft(report, made.files), None, None)
    sums = sum(chain.sums(KeySet.of([KeyRange(b"a", b"b"), KeyRange(b"c", b"d")])), Sums())
    assert sums == Sums(crc64(b"ac") ^ crc64(b"cc"), 2, 4)
