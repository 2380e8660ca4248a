"""A `.meta` file has no checksum, but a flipped bit in it must not hide commits from a read."""

from contextlib import suppress
from itertools import combinations, product

import pytest

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.errors import BkctlError, DamagedBackupError
from bkctl.pitr.log import metadata
from bkctl.pitr.log.backup import open_log
from bkctl.storage.local import LocalStorage
from examples.real_cluster import REAL, extract
from tests.support.br.log_writer import LogWriter
from tests.support.pitr.damaged_logs import A, C, T, flush, salvaged, verify
from tests.support.pitr.small_logs import LONG, read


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


def write_flush(folder):
    """Write a part whose first and last key have neither its earliest nor its latest time."""
    log = LogWriter(folder, T)
    for number, ts in enumerate([4, 2, 8, 6]):
        log.put(A + bytes([number]), LONG if number % 2 else b"a", T + 10 * ts - 5, T + 10 * ts)
    log.put(C, b"c", T + 94, T + 95)
    meta, data = flush(log)
    log.finish(T + 100)
    return meta, data


@pytest.mark.thorough
def test_no_wrong_time_changes_what_a_read_returns(tmp_path):
    meta, _ = write_flush(tmp_path)
    windows = [(T + a, T + b) for a, b in combinations([0, 25, 70, 85, 100], 2)]
    intact, content = [read(tmp_path, *each) for each in windows], meta.read_bytes()
    corrected = 0
    for number, field, ts in product(
        range(3), ["min_ts", "max_ts", "min_start_ts"], [0, *range(T + 10, T + 100, 10), 1 << 63]
    ):
        parsed = Metadata.FromString(content)
        setattr(parsed.file_groups[0].parts[number], field, ts)
        meta.write_bytes(parsed.SerializeToString())
        for window, wanted in zip(windows, intact, strict=True):
            with suppress(DamagedBackupError):
                assert read(tmp_path, *window) == wanted, (number, field, ts)
                assert open_log(LocalStorage(tmp_path)).has_keys(*window, b"", b"") or not wanted
                corrected += 1
    assert corrected > 500


def test_a_corrupt_part_spoils_no_other_time_of_its_flush(tmp_path):
    meta, data = write_flush(tmp_path)
    wanted = read(tmp_path, T + 85, T + 100)
    part = Metadata.FromString(meta.read_bytes()).file_groups[0].parts[0]
    assert (part.cf, part.range_offset, len(wanted)) == ("write", 0, 1)
    data.write_bytes(bytes(part.range_length) + data.read_bytes()[part.range_length :])
    assert read(tmp_path, T + 85, T + 100) == wanted
    assert read(tmp_path, T, T + 17) == []
    with pytest.raises(DamagedBackupError):
        read(tmp_path, T + 70, T + 100)
