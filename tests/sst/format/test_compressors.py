"""The default zstd compressor uses level 1, or a faster mode if that compresses as well."""

from __future__ import annotations

from random import Random

import zstandard

from bkctl.sst.format.compressors import compressor


def hashes(random, count):
    """Blocks in which all is random that is not repeated."""
    return [
        b"".join(b"sha256 of it is" + random.randbytes(32) for _ in range(680))
        for _ in range(count)
    ]


def digits(random, count):
    return [
        b"".join(b"%011d-" % random.randrange(10**11) for _ in range(400)) for _ in range(count)
    ]


def frames(blocks, level):
    compress = compressor("zstd", level)[1]
    made = [compress(memoryview(block)) for block in blocks]
    assert list(map(zstandard.decompress, made)) == blocks
    return made


def test_numbers_are_compressed_at_level_1():
    blocks = digits(Random(1), 300)
    assert frames(blocks, None) == frames(blocks, 1) == [zstandard.compress(b, 1) for b in blocks]


def test_random_bytes_use_the_fast_mode_with_no_loss_of_compression():
    blocks = hashes(Random(2), 200)
    fastest, usual = frames(blocks, None), frames(blocks, 1)
    assert sum(map(bytes.__ne__, fastest, usual)) > 100
    assert sum(map(len, fastest)) <= 1.02 * sum(map(len, usual))


def test_the_fast_mode_ends_at_the_first_block_of_different_data():
    random = Random(3)
    blocks = hashes(random, 20) + digits(random, 20)
    assert frames(blocks, None)[20:] == frames(blocks, 1)[20:]
