"""Test that a sketch names exactly the lost versions, at any of its sizes."""

import random

import numpy as np
import pytest

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.entries.key_sketch import Sketch, room_of, size_for
from bkctl.mvcc.format.keys import versioned_key

NONE = np.empty(0, np.int64)


def words_of(keys, batch=700):
    hashed = (hashed_keys(keys[start : start + batch]) for start in range(0, len(keys), batch))
    return [each.words(None) for each in hashed]


def hashed_keys(keys):
    values = ByteStrings.of([key[-12:] for key in keys])
    return KeySum().hash_versions(ByteStrings.of(keys), values, NONE, NONE.view(np.uint64))


def random_keys(dice, count, longest):
    users = {b"table" + dice.randbytes(dice.randint(4, longest)) for _ in range(count)}
    return sorted(versioned_key(each, dice.randrange(1 << 58, 1 << 59)) for each in users)


def find(sketch, keys, lost):
    rest = [each for each in keys if each not in lost]
    return sketch.lacking_in(words_of(rest, 450), len(lost), KeySum().numbers)


@pytest.mark.parametrize("seed", range(6))
def test_each_prefix_names_as_many_versions_as_it_has_room_for(seed):
    dice = random.Random(seed)
    keys = random_keys(dice, 3000, dice.choice([4, 12, 90]))
    whole = Sketch.of(words_of(keys), 900)
    levels = whole.encode()
    assert (len(levels), room_of(whole.size) >= 899) == (4, True)
    for count in range(1, len(levels) + 1):
        sketch = Sketch.decode(levels[:count], whole.size >> len(levels) - count)
        lost = set(dice.sample(keys, room_of(sketch.size) * 9 // 10))
        assert size_for(len(lost)) <= sketch.size
        found, numbers = find(sketch, keys, lost)
        assert sorted(found) == sorted(lost)
        assert numbers.tolist() == hashed_keys(found).numbers.tolist()


def test_too_many_lost_versions_give_no_result():
    keys = random_keys(dice := random.Random(0), 2000, 8)
    assert find(Sketch.of(words_of(keys), 100), keys, set(dice.sample(keys, 400))) is None


def test_all_versions_can_be_lost():
    keys = random_keys(random.Random(0), 10, 8)
    assert sorted(find(Sketch.of(words_of(keys), 16), keys, set(keys))[0]) == keys


def test_a_very_long_key_matters_only_if_it_is_lost():
    long = versioned_key(b"table" + b"\x80" * 3000, 7)
    keys = sorted([*random_keys(random.Random(0), 1000, 8), long])
    sketch = Sketch.of(words_of(keys), 50)
    assert len(sketch.origin) < 70
    assert find(sketch, keys, {keys[0]})[0] == [keys[0]]
    assert find(sketch, keys, {long}) is None


@pytest.mark.parametrize("levels", [[b""], [b"x" * 100], [bytes(8 * 97)], [bytes(8 * 49 * 6), b""]])
def test_levels_of_the_wrong_size_are_rejected(levels):
    with pytest.raises(ValueError, match=r"shape|broadcast|no keys"):
        Sketch.decode(levels, 32)
