"""Test that a damaged backup chain yields its surviving keys, and that the others are listed."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.errors import BkctlError, CancelledError
from bkctl.keys import ALL_KEYS, KeyRange
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.chain_salvage import salvaging
from bkctl.repository.read.lost_keys import Loss, TablesByKey
from bkctl.sst.read.reader import FileReader, SstReader
from bkctl.storage.base import UnavailableError
from bkctl.storage.local import LocalReader, LocalStorage
from bkctl.tidb.tablecodec import table_prefix
from bkctl.user_data import unmarked
from tests.support.repository.damaged_chains import Chain, flip, flip_block, key

Damage = Callable[[Path], object]


def flip_index(path: Path) -> None:
    with FileReader(path) as reader:
        offset = SstReader(reader, "").index_handle.offset
    flip(path, offset + 2)


@pytest.fixture
def chain(tmp_path: Path) -> Chain:
    return Chain(tmp_path)


@pytest.mark.parametrize("block", [0, 1, -1])
@pytest.mark.parametrize(("family", "size"), [("write", 200), ("default", 300)])
def test_a_corrupt_block_loses_only_its_keys(
    chain: Chain, family: str, size: int, block: int
) -> None:
    count = flip_block(chain.add(dict.fromkeys(range(600), size))[family], block)
    saved, losses = chain.salvage()
    assert (len(saved), len(losses)) == (600 - count, 1)


@pytest.mark.parametrize("family", ["write", "default"])
@pytest.mark.parametrize(
    "damage",
    [
        flip_index,
        lambda path: flip(path, -1),
        lambda path: flip(path, -14),
        lambda path: os.truncate(path, path.stat().st_size - 100),
    ],
    ids=["index", "magic number", "footer padding", "truncated metadata"],
)
def test_damage_outside_the_data_blocks_loses_nothing(
    chain: Chain, family: str, damage: Damage
) -> None:
    damage(chain.add({number: 200 + number % 2 * 100 for number in range(600)})[family])
    assert chain.salvage() == (chain.rows, [])


def test_a_truncated_file_keeps_its_first_blocks(chain: Chain) -> None:
    path = chain.add(dict.fromkeys(range(1000), 200))["write"]
    os.truncate(path, path.stat().st_size // 2)
    saved, (loss,) = chain.salvage()
    assert 300 < len(saved) < 500
    assert loss.keys == KeyRange(max(saved) + b"\0", b"")


def test_a_replaced_file_is_not_trusted(chain: Chain, tmp_path: Path) -> None:
    other = Chain(tmp_path / "other").add(dict.fromkeys(range(10), 11))["write"]
    other.replace(chain.add(dict.fromkeys(range(10), 10))["write"])
    assert chain.salvage()[0] == {}


def test_a_missing_default_file_loses_only_the_long_values(chain: Chain) -> None:
    chain.add({1: 10, 2: 300, 3: 300, 4: 10, 5: 300})["default"].unlink()
    saved, losses = chain.salvage()
    assert list(saved) == [key(1), key(4)]
    assert [each.keys.start_key for each in losses] == [key(2), key(5)]


def test_a_value_that_an_intact_file_lacks_loses_only_its_key(chain: Chain) -> None:
    chain.add(dict.fromkeys(range(5), 300), without_value=2)
    assert [each.keys for each in chain.salvage()[1]] == [KeyRange(key(2), key(2) + b"\0")]


def test_lost_changes_are_not_served_from_an_older_backup(chain: Chain) -> None:
    chain.add(dict.fromkeys(range(1200), 10))
    count = flip_block(chain.add(dict.fromkeys(range(0, 1200, 2), 200))["write"])
    assert len(chain.salvage()[0]) == 1200 - 2 * count - 1


def test_a_lost_value_is_not_served_from_an_older_backup(chain: Chain) -> None:
    chain.add(dict.fromkeys(range(5), 10))
    chain.add({1: 300, 3: 300})["default"].unlink()
    assert list(chain.salvage()[0]) == [key(0), key(2), key(4)]


def test_lost_values_that_a_newer_backup_replaces_do_not_matter(chain: Chain) -> None:
    chain.add({1: 300, 2: 300, 3: 10})["default"].unlink()
    chain.add({1: 10, 2: None})
    assert chain.salvage() == (chain.rows, [])


def test_newer_keys_survive_in_the_lost_range_of_an_older_backup(chain: Chain) -> None:
    chain.add(dict.fromkeys(range(5), 10))["write"].unlink()
    chain.add({1: 10, 3: None})
    assert list(chain.salvage()[0]) == [key(1)]


def test_a_lost_range_is_described_with_its_tables() -> None:
    tables = TablesByKey({5: "shop.a", 7: "shop.b", 9: "shop.c"})
    keys = KeyRange(table_prefix(5) + b"_r", table_prefix(9))
    assert tables.of(keys) == ["shop.a", "shop.b"]
    assert tables.of(replace(keys, end_key=b"")) == ["shop.a", "shop.b", "shop.c"]
    assert tables.of(KeyRange(b"m", b"n")) == []
    assert unmarked(tables.describe(Loss(keys, "why"))).startswith(
        "tables shop.a, shop.b: keys [74"
    )


def test_a_temporary_read_error_loses_nothing(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain.add({1: 10, 2: 300})
    monkeypatch.setattr("bkctl.repository.read.file_repair.describe_damage", lambda *_: "timeout")
    assert chain.salvage() == (chain.rows, [])


def test_a_file_that_the_storage_denies_is_not_lost(
    chain: Chain, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_at = LocalReader.read_at

    def deny(reader: LocalReader, offset: int, length: int) -> bytes:
        if reader._name.endswith(".sst"):
            raise UnavailableError("permission denied")
        return read_at(reader, offset, length)

    chain.add({1: 10, 2: 300})
    monkeypatch.setattr(LocalReader, "read_at", deny)
    with pytest.raises(BkctlError, match="permission denied"):
        chain.salvage()


def test_an_interrupt_stops_the_salvage(chain: Chain) -> None:
    chain.add({1: 10})
    with LocalStorage(chain.path / "repo") as storage:
        reader = ChainReader(load_chain(storage, chain.names))
        with salvaging(reader, chain.path, lambda: True) as salvage, pytest.raises(CancelledError):
            salvage.examine(ALL_KEYS)
