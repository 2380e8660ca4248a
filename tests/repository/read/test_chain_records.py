"""The stored records of a backup chain agree with its decoded key-value pairs."""

from __future__ import annotations

import random
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.memcomparable import decode, encode
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, decode_ts
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.repository.read.chain_reader import open_chain
from bkctl.repository.read.chain_records import ChainRecords
from bkctl.storage.base import Storage
from bkctl.storage.url import open_storage, parse_storage
from tests.support.backup_schedule import LONG, Nights
from tests.support.soak import some
from tests.support.take_backup import regions_from

pytestmark = pytest.mark.thorough

BOUNDS = [b"", b"b", b"c", b"cc", b"d", b"x", b""]
KEYS = [
    each + tail for each in (b"a", b"b", b"c", b"cc", b"d", b"x") for tail in (b"", b"\0", b"7")
]
KEYS += [b"\xff" * 9]


def shown_as_columns(
    chain: ChainRecords, start: bytes, end: bytes
) -> dict[bytes, tuple[int, bool]]:
    """Scan a chain in batches; return (commit_ts, is a put) of each key's newest version."""
    upper = DATA_PREFIX + encode(end) if end else DATA_END
    scan = chain.scan(DATA_PREFIX + encode(start), upper)
    found: dict[bytes, tuple[int, bool]] = {}
    order = []
    while (batch := scan.take()) is not None:
        for key, record in zip(*(column.tolist() for column in batch), strict=True):
            order.append(key)
            found.setdefault(decode(key[1:-8]), (decode_ts(key[-8:]), record[:1] == b"P"))
    assert order == sorted(set(order))
    return found


def build(folder: Path, rng: random.Random, cipher: Cipher | None) -> Nights:
    """A chain whose backups each cover some regions, and lack others."""
    nights = Nights(folder, cipher=cipher, allow_gaps=True, sst_max_size=rng.choice((1, 1 << 20)))
    for night in range(rng.randint(1, 5)):
        for minute in range(rng.randint(1, 15)):
            key, when = rng.choice(KEYS), 100 * night + minute + 1
            if rng.random() < 0.3:
                nights.delete(key, when)
            else:
                nights.put(key, when, rng.choice((b"v", LONG)))
        regions = [(2 * n + 2, *bounds, 5) for n, bounds in enumerate(pairwise(BOUNDS))]
        nights.store.set_regions(rng.sample(regions, rng.choice((6, 6, 5, 3))))
        nights.store.write_region_map(folder / "pd.json")
        safe_point = rng.choice((None, 1))
        load = regions_from(folder / "pd.json")
        nights.back_up(f"b{night}", 100 * night + 50, load_regions=load, gc_safe_point=safe_point)
    nights.store.close()
    return nights


def compare(storage: Storage, rng: random.Random, cipher: Cipher | None) -> None:
    newest = max(backup.name for backup in read_catalog(storage).backups)
    reader = open_chain(storage, newest, cipher=cipher)
    chain = ChainRecords(storage, "write", is_plain=False)
    excerpts = Excerpts(reader.chain, cipher)
    windows = [(b"", b"")] + [sorted(rng.sample(KEYS, 2)) for _ in range(5)] + [(b"c", b"")]
    for start, end in windows:
        chain.select([excerpts.of(KeyRange(start, end))])
        found = shown_as_columns(chain, start, end)
        puts = {key: ts for key, (ts, is_put) in found.items() if is_put}
        assert puts == {answer.key: answer.commit_ts for answer in reader.scan(start, end)}
        cuts = sorted(rng.sample(KEYS, 6))
        gaps = KeySet.of(map(KeyRange, cuts[::2], cuts[1::2])).within(KeyRange(start, end))
        chain.select([excerpts.of(KeyRange(start, end), gaps)])
        assert shown_as_columns(chain, start, end) == {k: found[k] for k in found if k not in gaps}
    chain.close()


@pytest.mark.parametrize("seed", some(0, 3, soak=(1, 2, *range(4, 300))))
def test_stored_records_and_decoded_pairs_of_a_chain_agree(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    cipher = Cipher("aes128-ctr", b"1" * 16) if seed % 4 == 3 else None
    nights = build(tmp_path, rng, cipher)
    with open_storage(parse_storage(str(nights.repository))) as storage:
        compare(storage, rng, cipher)


@pytest.fixture
def one_file(tmp_path: Path):
    """Yield the storage of a one-file backup, and a metadata excerpt for each of its three keys.

    The backup's own metadata files are deleted, so that only the excerpts describe it.
    """
    nights = Nights(tmp_path)
    for key in (b"a", b"b", b"c"):
        nights.put(key, 1)
    nights.back_up("full", 2)
    nights.store.close()
    with open_storage(parse_storage(str(nights.repository))) as storage:
        excerpts = Excerpts(open_chain(storage, "full").chain, None)
        found = [excerpts.of(KeyRange(*keys)) for keys in pairwise((b"a", b"b", b"c", b"d"))]
        for name in ("backupmeta", "report.json"):
            (nights.repository / "full" / name).unlink()
        yield storage, found


@pytest.mark.parametrize("keys", [(b"", b"b"), (b"b", b"c"), (b"a", b"d"), (b"c", b"")])
def test_keys_outside_the_excerpts_do_not_seem_to_be_absent(one_file, keys) -> None:
    storage, excerpts = one_file
    with closing(ChainRecords(storage, "write", is_plain=False)) as chain:
        chain.select([excerpts[0], excerpts[2]])
        assert list(shown_as_columns(chain, b"c", b"d")) == [b"c"]
        with pytest.raises(ValueError, match="no excerpt of the chain has"):
            shown_as_columns(chain, *keys)


def test_a_file_of_several_jobs_is_opened_and_hashed_once(one_file, monkeypatch) -> None:
    storage, excerpts = one_file
    opened, open_file = [], BackupDir.open_file
    monkeypatch.setattr(
        BackupDir, "open_file", lambda *words: opened.append(words[1]) or open_file(*words)
    )
    with closing(ChainRecords(storage, "write", is_plain=False, checks_hashes=True)) as chain:
        for excerpt in excerpts:
            start, end = excerpt.keys.start_key, excerpt.keys.end_key
            chain.select([excerpt])
            assert list(shown_as_columns(chain, start, end)) == [start]
            chain.check_hashes(DATA_PREFIX + encode(start), DATA_PREFIX + encode(end))
    assert len(opened) == 1
