"""Converting batches of keys gives the same results as converting each key."""

from __future__ import annotations

import random

import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.keys import split_versioned, versioned_key
from bkctl.mvcc.format.raw_keys import decode_raw_keys, encode_data_keys


@pytest.mark.parametrize("lengths", [(0,), (7,), (8,), (19,), range(40)])
def test_keys_are_encoded_and_decoded(lengths: tuple[int, ...]) -> None:
    draw = random.Random(3)
    keys = [draw.randbytes(draw.choice(lengths)) for _ in range(300)]
    encoded = encode_data_keys(ByteStrings.of(keys), 450 << 50)
    assert encoded.tolist() == [versioned_key(key, 450 << 50) for key in keys]
    assert decode_raw_keys(encoded).tolist() == keys


def test_exactly_the_malformed_keys_are_refused() -> None:
    intact = versioned_key(b"0123456789", 7)
    changed = [intact[:length] for length in range(len(intact))]
    for at in range(len(intact)):
        changed += [
            intact[:at] + bytes([new]) + intact[at + 1 :] for new in (0, 246, 247, 254, 255)
        ]
    for key in changed:
        batch = ByteStrings.of([intact, key])
        try:
            expected = split_versioned(key)[0]
        except CorruptionError:
            with pytest.raises(CorruptionError):
                decode_raw_keys(batch)
        else:
            assert decode_raw_keys(batch)[1] == expected
