"""A `.meta` file has no checksum, but a flipped bit in it must not hide commits from a read."""

import pytest

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.errors import BkctlError, DamagedBackupError
from bkctl.pitr.log import metadata
from examples.real_cluster import REAL, extract
from tests.pitr.log.test_backup import read
from tests.pitr.log.test_damage import A, C, T, flush, salvaged, verify
from tests.support.br.log_writer import LogWriter


def test_no_flipped_bit_of_a_real_file_hides_a_part_with_commits(tmp_path, monkeypatch):
    extract(REAL / "shop/backups.tar.zst", tmp_path)
    files = sorted((e.read_bytes() for e in tmp_path.glob("log/v1/backupmeta/*")), key=len)
    monkeypatch.setattr(metadata, "read_whole", lambda backup_dir, content: content)
    log = type("Log", (), {"where": "log"})

    def commits(content):
        """Return the number of parts with commits in each data file."""
        parts = metadata.read_parts(log, content)
        paths = dict.fromkeys(each.path for each in parts)
        return [sum(e.is_write and e.adds_versions for e in parts if e.path == p) for p in paths]

    content = next(each for each in files if max(commits(each)) > 1)
    wanted, refused = commits(content), 0
    for bit in range(8 * len(content)):
        flipped = bytearray(content)
        flipped[bit // 8] ^= 1 << bit % 8
        try:
            found = commits(bytes(flipped))
        except BkctlError:
            refused += 1
            continue
        # A data file that is no longer listed is found in the log's directory.
        assert len(found) < len(wanted) or sum(found) >= sum(wanted), bit
    assert refused


def lose_part(group):
    """Flip a bit in the tag of the last part."""
    part = group.parts.pop().SerializeToString()
    tagged = type(group)(parts=[type(group.parts[0]).FromString(part)]).SerializeToString()
    group.MergeFromString(bytes([tagged[0] ^ 0x40]) + tagged[1:])


DAMAGE = {
    "type": lambda group: group.parts[1].ClearField("type"),
    "cf": lambda group: group.parts[1].ClearField("cf"),
    "max_ts": lambda group: setattr(group.parts[1], "max_ts", T + 4),
    "min_ts": lambda group: setattr(group.parts[1], "min_ts", T + 6),
    "tag": lose_part,
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_fields_that_contradict_each_other_are_corruption(tmp_path, damage):
    log = LogWriter(tmp_path, T)
    log.put(A, b"a", T + 1, T + 2)
    log.put(C, b"c", T + 3, T + 4)
    log.put(C + b"\0", b"d", T + 5, T + 6)
    meta, _ = flush(log)
    log.finish(T + 9)
    intact, _ = salvaged(tmp_path)
    parsed = Metadata.FromString(meta.read_bytes())
    DAMAGE[damage](parsed.file_groups[0])
    meta.write_bytes(parsed.SerializeToString())
    with pytest.raises(DamagedBackupError):
        read(tmp_path)
    assert verify(tmp_path) == 5
    assert (len(intact), salvaged(tmp_path)[0]) == (3, intact)
