"""Only a segment whose large files remain, and whose digest was extended, is clear of GC."""

import pytest

from bkctl.backup.incremental.rewritten_keys import rewritten_keys
from bkctl.codec.memcomparable import encode
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.entries.key_digest import SIZE
from bkctl.mvcc.scan.changed_files import FileState
from bkctl.mvcc.scan.changed_segments import Segment, Segments, encode_segments
from bkctl.repository.backupmeta.covered_keys import ContentDigest

OLD, NEW = bytes(SIZE), b"\1" * SIZE
BULK, OTHER_BULK = FileState(6, 1, b"bulk"), FileState(6, 2, b"other")


def contents(*second, end=b"x"):
    """Return the record of a range whose second segment starts at the key m."""
    segments = Segment(b"z" + encode(b"a"), OLD, BULK), Segment(b"z" + encode(b"m"), *second)
    digest = encode_segments(Segments(1, segments), b"z" + encode(end))
    return [ContentDigest(KeyRange(b"a", end), digest)]


@pytest.mark.parametrize(
    ("later", "kept_to"),
    [
        ((OLD, BULK), b"x"),
        ((NEW, BULK, 7), b"x"),
        ((NEW, BULK), b"m"),
        ((OLD, OTHER_BULK), b"m"),
        ((OLD, None), b"m"),
    ],
)
def test_a_segment_that_was_scanned_again_may_be_rewritten(later, kept_to):
    found = rewritten_keys(contents(OLD, BULK), contents(*later))
    assert found == ALL_KEYS - KeySet((KeyRange(b"a", kept_to),))


def test_keys_without_two_records_may_be_rewritten():
    known = contents(OLD, BULK)
    pairs = ((), known), (known, ()), (known, contents(OLD, BULK, end=b"y"))
    assert [rewritten_keys(*each) for each in pairs] == [ALL_KEYS] * 3
