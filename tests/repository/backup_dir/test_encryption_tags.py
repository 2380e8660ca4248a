"""A read of an encrypted SST file returns no altered byte, and fetches little more than it uses."""

import random

import pytest
from msgspec.structs import replace

from bkctl.codec.encryption.chunk_tags import CHUNK, TagCheck, TagWriter
from bkctl.codec.encryption.cipher import Cipher
from bkctl.errors import CorruptionError
from bkctl.repository.backup_dir.encryption import plain_reader, stored_end
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.check.verify import verify_sst
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.writer import Compression, SstWriter
from bkctl.storage.base import RandomReader
from bkctl.storage.cloud.reader import Budget, CloudReader

CIPHER = Cipher("aes128-ctr", bytes(range(16)))


class Stored(RandomReader):
    def __init__(self, data):
        self.data, self.fetched = bytes(data), 0

    @property
    def size(self):
        return len(self.data)

    def read_at(self, offset, length):
        self.fetched += len(found := self.data[offset : offset + length])
        return found


def written(path, rows):
    """Write a file with values of 1,000 bytes, and return its entry, its bytes and its records."""
    rng = random.Random(rows)
    records = [(b"key%08d" % number, rng.randbytes(1000)) for number in range(rows)]
    writer = SstWriter(path, Compression(), cipher=CIPHER, is_tagged=True)
    for first in range(0, rows, 100):
        writer.write(*zip(*records[first : first + 100], strict=True))
    done = writer.finish(sync=False)
    file = BackupFile("a.sst", done.sha256, b"", b"", 0, 1, 0, rows, 0, "write", done.size)
    file = replace(file, cipher_iv=done.cipher_iv, chunk_tags=done.chunk_tags)
    return file, path.read_bytes(), records


@pytest.fixture(scope="module", params=[1, 300, 5000])
def sst(request, tmp_path_factory):
    return written(tmp_path_factory.mktemp("tags") / "a.sst", request.param)


def test_any_range_has_the_plaintext(sst):
    file, data, records = sst
    plain, rng = CIPHER.at(file.cipher_iv, 0).update(data), random.Random(1)
    reader = plain_reader(Stored(data), file, CIPHER)
    for _ in range(300):
        offset = max(0, rng.randrange(0, len(data) + CHUNK, CHUNK) + rng.choice((-9, -1, 0, 1, 99)))
        length = rng.choice((0, 1, 100, CHUNK - 1, CHUNK, 3 * CHUNK + 1))
        assert reader.read_at(offset, length) == plain[offset : offset + length]
    assert verify_sst(reader, file.name) == []
    assert list(SstReader(reader, file.name).entries()) == records


def test_a_changed_bit_fails_the_read_of_its_chunk(sst):
    file, data, _ = sst
    for place in (*range(0, len(data), CHUNK - 1), len(data) - 1):
        altered = bytearray(data)
        altered[place] ^= 1
        with pytest.raises(CorruptionError, match="fail authentication"):
            plain_reader(Stored(altered), file, CIPHER).read_at(place, 1)


def test_a_file_cannot_be_cut_short(sst):
    file, data, _ = sst
    with pytest.raises(CorruptionError, match="fail authentication"):
        SstReader(plain_reader(Stored(data[: len(data) // CHUNK * CHUNK]), file, CIPHER), "a.sst")


def test_a_chunk_cannot_be_moved_with_its_tag():
    data, iv = random.Random(1).randbytes(2 * CHUNK), bytes(16)
    writer = TagWriter(CIPHER, iv)
    writer.add(data[:7])
    writer.add(data[7:])
    tags, second = writer.finish(0), memoryview(data)[CHUNK:]
    swapped = tags[:8] + tags[24:] + tags[8:24]
    assert TagCheck(CIPHER, iv, len(data), tags, None).passes(1, second)
    assert not TagCheck(CIPHER, iv, len(data), swapped, None).passes(0, second)
    assert not TagCheck(CIPHER, b"\1" * 16, len(data), tags, None).passes(1, second)


def test_small_reads_in_sequence_fetch_each_chunk_once(sst):
    file, data, _ = sst
    reader = plain_reader(stored := Stored(data), file, CIPHER)
    for offset in range(0, len(data), 5000):
        reader.read_at(offset, 5000)
    assert len(data) <= stored.fetched <= len(data) + len(data) // CHUNK * 16


def test_a_large_file_has_a_small_entry_and_a_lookup_takes_one_request(tmp_path):
    file, data, records = written(tmp_path / "a.sst", 12_000)
    assert len(file.chunk_tags) < 400
    stored, tail, requests = Stored(data), data[-stored_end(file, 0) :], []
    cloud = CloudReader(
        lambda *part: requests.append(part) or stored.read_at(*part),
        file.size,
        None,
        tail,
        Budget(),
    )
    sst = SstReader(plain_reader(cloud, file, CIPHER), file.name)
    assert next(sst.entries(records[5000][0], ahead=False)) == records[5000]
    assert len(requests) == 1
    assert len(tail) + stored.fetched <= 5 * CHUNK
