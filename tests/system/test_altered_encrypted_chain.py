"""Whatever is done to an encrypted chain without its key, no read returns changed data.

Each file is changed, swapped, dropped or replayed, and every hash that needs no key is computed
again. The key is used only to find where backupmeta has a hash, which an attacker could guess.
"""

import hashlib
import random
import re
import shutil

import pyarrow.parquet as pq
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher as BlockCipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.memcomparable import decode
from bkctl.mvcc.format.write import parse_write
from bkctl.mvcc.scan import changed_files
from bkctl.repository.catalog import cache
from bkctl.store.snapshot.probe_process import SnapshotInspector
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.soak import IS_SOAK
from tests.support.take_backup import backup

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

CIPHER = Cipher("aes256-ctr", b"\x0f" * 32)
KEY = "--crypter.method", CIPHER.method, "--crypter.key", CIPHER.key.hex()
ENDS = {"full": 100, "incr": 200, "next": 300}
# A multiple of the polynomials of CRC-32C and CRC-64 changes neither checksum.
_CRC32C, _CRC64 = 0x82F63B78 << 1 | 1, 0xC96C5795D7870F42 << 1 | 1
BITS = 0
for _bit in range(_CRC64.bit_length()):
    BITS ^= (_CRC32C << _bit) * (_CRC64 >> _bit & 1)


def make_store(path, seed):
    """Write three nights of data, and return the pairs at the end of each."""
    rng, pairs, nights = random.Random(seed), {}, {}
    keys = [b"key%03d" % number for number in range(40)]
    with TikvStore(path) as store:
        for name, end in ENDS.items():
            for key in rng.sample(keys[1:], 8) if pairs else keys:
                # One value is so long that its file holds most of its own tags.
                pairs[key] = rng.randbytes(rng.choice((200, 2000)) if pairs else 1_100_000)
                store.must_prewrite_put(key, pairs[key], key, end - 20)
                store.must_commit(key, end - 20, end - 10)
            store.flush()
            nights[name] = dict(pairs)
    return nights


def take(store, repo, name, *options):
    source = "--db", store, "--region-map", "none", "--gc-safe-point", 1, "--jobs", 1
    named = "--name", name, "--end-ts", ENDS[name], *("--incremental",) * (name != "full")
    return bkctl("backup", *source, "--storage", repo, *named, "--priority", "normal", *options)


class Site:
    """A chain in `sound`, and chains of the same names and times with other data."""

    def __init__(self, folder):
        self.folder, self.repo, self.out = folder, folder / "repo", folder / "out"
        self.truth = make_store(folder / "store", 1)
        make_store(folder / "other", 2)
        for store, repo, key in (
            ("store", "sound", KEY),
            ("other", "twin", KEY),
            ("other", "plain", ()),
        ):
            for name in "full", "incr":
                done = take(folder / store, folder / repo, name, *key)
                assert done.code == 0, done.stderr
        # Without a key for the metadata, the files are encrypted as by earlier releases.
        for name in "full", "incr":
            backup(
                folder / "other", folder / "earlier", name=name, end_ts=ENDS[name], cipher=CIPHER
            )
        self.files = files_of(folder / "sound")

    def lay_out(self, files):
        shutil.rmtree(self.repo, ignore_errors=True)
        for name, data in files.items():
            (self.repo / name).parent.mkdir(parents=True, exist_ok=True)
            (self.repo / name).write_bytes(data)

    def run(self, *words):
        shutil.rmtree(self.out, ignore_errors=True)
        return bkctl(*words, "--storage", self.repo, *KEY)

    def scan(self, name, *options):
        done = self.run("scan", name, "--limit", 0, "--json", *options)
        # The document of a scan that fails has no end.
        found = re.findall(r'"key": ?"(\w+)",\s*"value": ?"(\w+)"', done.stdout)
        return done, {bytes.fromhex(key): bytes.fromhex(value) for key, value in found}

    def get(self, name):
        done = self.run("get", b"key000".hex(), name, "--json")
        value = done.stdout and done.document.get("value")
        return done, {b"key000": bytes.fromhex(value)} if value else {}

    def export(self, name):
        options = "--format", "parquet", "--key-format", "raw", "--jobs", 1
        done = self.run("export", name, "--to", self.out, *options)
        rows = [e for path in self.out.rglob("*.parquet") for e in pq.read_table(path).to_pylist()]
        return done, {row["key"]: row["value"] for row in rows}

    def restore(self, name, *options):
        done, pairs = self.run("restore", name, "--to", self.out, *options), {}
        if done.code in (0, 8):
            inspector = SnapshotInspector()
            try:
                inspector.open(self.out, self.out)
                long = dict(inspector.records("default", b"z", b"{"))
                for key, stored in reversed(list(inspector.records("write", b"z", b"{"))):
                    record = parse_write(stored)
                    at = key[:-8] + (2**64 - 1 - record.start_ts).to_bytes(8, "big")
                    pairs[decode(key[1:-8])] = record.short_value or long[at]
            finally:
                inspector.close()
        return done, pairs

    def unchecked_restore(self, name):
        return self.restore(name, "--skip-file-check")

    def merge(self, name):
        done = self.run("merge", name, "--name", "merged", "--jobs", 1)
        if done.code not in (0, 8):
            return done, {}
        # There is nothing to merge if `latest` is the full backup.
        read, pairs = self.scan("merged" if (self.repo / "merged").exists() else name)
        return (read if read.code else done), pairs

    def next_night(self, name):
        """Continue the chain, which is what uses the cache's indexes and key lists."""
        done = take(self.folder / "store", self.repo, "next", *KEY)
        return self.scan("next") if done.code in (0, 8) else (done, {})

    def check(self, read, name, *, may_be_deleted=False):
        """Assert that a read fails or returns the true data, and return its outcome."""
        done, pairs = read(self, name)
        nights = ["next" if read is Site.next_night else "incr" if name == "latest" else name]
        if name == "latest" and (done.code or may_be_deleted):
            nights.append("full")
        wanted = [self.truth[each] for each in nights]
        if read is Site.get:
            wanted = [{b"key000": wanted[0][b"key000"]}]
        if done.code in (0, 8):
            is_true = pairs in wanted
        else:
            is_true = any(pairs.items() <= each.items() for each in wanted)
            assert done.code in (2, 5), done.stderr
        assert is_true, f"{read.__name__} {name} exits with {done.code}: {done.stderr}"
        return done


READS = Site.get, Site.export, Site.restore, Site.unchecked_restore, Site.merge, Site.next_night


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:  # Small backups have a cache, as large ones do.
        patch.setattr(cache, "_MIN_METADATA_BYTES", 0)
        patch.setattr(changed_files, "_MIN_DESCRIBED_BYTES", 0)
        yield Site(tmp_path_factory.mktemp("altered"))


def files_of(repo):
    """Return a repository's files, in an order that their random names do not affect."""
    paths = sorted((e for e in repo.rglob("*") if e.is_file()), key=lambda e: kind_of(str(e)))
    return {str(each.relative_to(repo)): each.read_bytes() for each in paths}


def kind_of(name):
    return re.sub(r"[^/]*_(\w+\.sst)$", r"\1", re.sub("/lists/.*", "/lists", name))


def with_own_hashes(report):
    for field in b"head_sha256", b"sha256":
        if found := [*re.finditer(rb'(?m)^  "%b":"(\w{64})"' % field, report)]:
            digest = hashlib.sha256(report[: found[-1].start()]).hexdigest().encode()
            report = report[: found[-1].start(1)] + digest + report[found[-1].end(1) :]
    return report


def rehashed(sound, files, *, in_backupmeta=True):
    """Put the hash of each altered file wherever the former one is, until nothing changes."""
    hashes = {}
    for name, data in files.items():
        if sound[name] != data:
            before, after = hashlib.sha256(sound[name]).digest(), hashlib.sha256(data).digest()
            hashes |= {before: after, before.hex().encode(): after.hex().encode()}
    if not hashes:
        return files
    pattern, updated = re.compile(b"|".join(map(re.escape, hashes))), dict(files)
    for name, data in files.items():
        iv = data[:16] if name.endswith("/backupmeta") else b""
        if not name.endswith(".sst") and (in_backupmeta or not iv):
            text = pattern.sub(lambda found: hashes[found[0]], crypted(iv, data[len(iv) :]))
            updated[name] = iv + crypted(iv, with_own_hashes(text))
    return rehashed(files, updated, in_backupmeta=in_backupmeta)


def crypted(iv, data):
    if len(iv) < 16:
        return data
    return BlockCipher(AES(CIPHER.key), CTR(iv)).encryptor().update(data)


def changed(data, rng):
    """Change a number in a JSON file, or bits that no CRC notices."""
    if data.startswith(b"{") and data.isascii():  # Ciphertext can start with any byte.
        at = rng.choice([each.end() - 1 for each in re.finditer(rb'": ?\d+', data)])
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
    at = rng.randrange(max(1, len(data) * 3 // 4 - 13))
    part = int.from_bytes(data[at : at + 13], "little") ^ BITS
    return data[:at] + part.to_bytes(13, "little") + data[at + 13 :]


def altered(site, name, how, rng):
    """Return the chain's files after the one called `name` has been altered."""
    files = dict(site.files)
    if how == "change":
        files[name] = changed(files[name], rng)
    elif how == "drop":
        del files[name]
    elif how == "swap":
        mirrored = re.sub(
            "full|incr", lambda e: "incr" if e[0] == "full" else "full", kind_of(name)
        )
        others = [each for each in files if each != name]
        other = next((e for e in others if kind_of(e) == mirrored), rng.choice(others))
        files[name], files[other] = files[other], files[name]
    else:
        theirs = files_of(site.folder / rng.choice(("twin", "twin", "plain")))
        theirs = files_of(site.folder / "twin") | theirs
        files[name] = [v for k, v in theirs.items() if kind_of(k) == kind_of(name)][-1]
    return files


def check_reads(site, files, rng, count, *, may_be_deleted=False):
    """Scan by name and as `latest`, and try `count` of the other reads."""
    reads = [(Site.scan, name) for name in ("full", "incr", "latest")]
    others = READS if IS_SOAK else rng.sample(READS, count)
    reads += [(read, rng.choice(("incr", "latest"))) for read in others]
    for read, name in reads:
        site.lay_out(files)  # A finding of the last read must not be what stops this one.
        site.check(read, name, may_be_deleted=may_be_deleted)


def test_every_read_of_the_sound_chain_succeeds(site):
    assert {"index", "files", "link"} <= {e.rpartition("/")[2] for e in site.files}
    for read in Site.scan, *READS:
        site.lay_out(site.files)
        done = site.check(read, "latest")
        assert done.code == 0, done.stderr


@pytest.mark.parametrize("how", ["change", "swap", "drop", "replay"])
def test_each_file_is_altered(site, how):
    for name in site.files:
        rng = random.Random(f"{how} {kind_of(name)}")
        print(how, name)
        is_central = name.endswith(("default.sst", "/backupmeta.report"))
        count = len(READS) if how == "change" and is_central else 1
        # Without its metadata, the newest backup is as if deleted, which nothing can prevent.
        is_deleted = how == "drop" and name == "incr/backupmeta"
        files = altered(site, name, how, rng)
        # A new hash in backupmeta breaks the HMAC, so the check of the file itself is tried too.
        forged, spared = (rehashed(site.files, files, in_backupmeta=e) for e in (True, False))
        for each in (forged, spared)[forged == spared :]:
            check_reads(site, each, rng, count, may_be_deleted=is_deleted)


@pytest.mark.parametrize("read", [Site.restore, Site.merge])
def test_a_chain_is_not_used_without_its_authenticated_report(site, read):
    name = "full/backupmeta.report"
    site.lay_out(site.files | {name: changed(site.files[name], random.Random(1))})
    assert site.check(read, "incr").code == 5


@pytest.mark.parametrize("name", ["full", "incr"])
@pytest.mark.parametrize("pose", ["stripped", "unmarked", "earlier", "plaintext", "br"])
def test_a_backup_poses_as_one_without_an_hmac(site, name, pose):
    rng, files = random.Random(f"{name} {pose}"), dict(site.files)
    if pose in ("stripped", "unmarked"):
        sst = next(e for e in files if e.startswith(name) and e.endswith("default.sst"))
        files = rehashed(files, files | {sst: changed(files[sst], rng)})
        if pose == "unmarked":
            files[f"{name}/backupmeta"] = bytes(6) + files[f"{name}/backupmeta"][6:]
    else:
        theirs = files_of(site.folder / ("earlier" if pose == "earlier" else "plain"))
        files = {k: v for k, v in files.items() if not k.startswith(name)}
        files |= {k: v for k, v in theirs.items() if k.startswith(name)}
    if pose in ("stripped", "unmarked", "br"):
        kept = ".sst", "/backupmeta"
        files = {k: v for k, v in files.items() if not k.startswith(name) or k.endswith(kept)}
    if (name, pose) == ("incr", "earlier"):  # No other backup proves that it was replaced.
        site.lay_out(files)
        done, _ = site.scan(name)
        assert (done.code in (2, 8), site.check(Site.scan, "latest").code) == (True, 8)
    else:
        check_reads(site, files, rng, 3)


def test_skip_damaged_loses_only_the_altered_chunk(site):
    name = next(e for e in site.files if e.startswith("full") and e.endswith("default.sst"))
    data = site.files[name]
    site.lay_out(site.files | {name: changed(data[:9000], random.Random(1)) + data[9000:]})
    done, pairs = site.scan("incr", "--skip-damaged")
    assert done.code == 8, done.stderr
    assert pairs == {key: value for key, value in site.truth["incr"].items() if key != b"key000"}
