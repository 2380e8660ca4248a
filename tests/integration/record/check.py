"""Find the paths and the host name of a machine in recorded data."""

from __future__ import annotations

import re
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import zstandard

from bkctl.sst.read.reader import FileReader, SstReader
from bkctl.store.open_store import Source, SourceOptions
from examples.real_cluster import extract
from tests.raft.raft_log.reference_reader import batches

HOME, HOST = Path("/srv/tikv"), "sample"
MAX_BYTES = 10_000_000

_TOP_DIRECTORIES = ("home", "Users", "root", "tmp", "var", "opt", "usr", "mnt", "srv")
# TiDB's source has the second in the defaults of unused MySQL variables.
_NEUTRAL = (bytes(HOME), b"/usr/local/mysql/data/")
_HOST_FIELD = re.compile(rb'(?:host:|"locker_host":"|db_host_id=(?!__hostname__))([\w.-]+)')
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def machine_traces(data_set: Path, top_directories: Iterable[str] = ()) -> list[str]:
    """Return the owners, host names and absolute paths in a data set that are not neutral.

    A path counts if it starts with a usual top-level directory, or with one of the given ones.
    """
    names = "|".join(map(re.escape, (*_TOP_DIRECTORIES, *top_directories)))
    paths = re.compile(rf"/(?:{names})/[\w./-]+".encode())
    traces = set()
    with tempfile.TemporaryDirectory() as unpacked:
        for archive in data_set.glob("*.tar.zst"):
            extract(archive, Path(unpacked))
            with zstandard.open(archive) as file, tarfile.open(fileobj=file, mode="r|") as tar:
                owned = (each for each in tar if each.uid or each.gid or each.uname or each.gname)
                traces |= {f"{each.name}: has an owner" for each in owned}
        for keys in Path(unpacked).glob("*/key.dict"):
            _decrypt(keys.parent, data_set / "master.key")
        for path in filter(Path.is_file, [*data_set.iterdir(), *Path(unpacked).rglob("*")]):
            # br's encrypted backup has the same tables as its plain ones.
            if path.is_relative_to(Path(unpacked, "encrypted")) or ".tar" in path.suffixes:
                continue
            content = b"\n".join(_contents(path))
            found = [each for each in paths.findall(content) if not each.startswith(_NEUTRAL)]
            found += [each for each in _HOST_FIELD.findall(content) if each != HOST.encode()]
            traces |= {f"{path.name}: {each.decode()}" for each in found}
    return sorted(traces)


def _decrypt(store: Path, master_key: Path) -> None:
    plain = {}
    with Source(SourceOptions(store, master_key=master_key)) as source:
        for path in filter(Path.is_file, store.glob("*/*")):
            with source.open_file(path) as reader:
                plain[path] = reader.read_at(0, reader.size)
    for path, content in plain.items():
        path.write_bytes(content)


def _contents(path: Path) -> Iterator[bytes]:
    """Yield the decompressed content of a file. Blob files have only the workload's values."""
    content = path.read_bytes()
    if path.suffix == ".sst" and content:
        with FileReader(path) as reader:
            sst = SstReader(reader, path.name, ingested=True)
            yield b"host:" + sst.properties.user.get("rocksdb.creating.host.identity", b"")
            yield from sst.properties.user.values()
            yield from map(sst.read_block, sst.blocks())
    elif path.suffix in (".raftlog", ".rewrite"):
        for items in batches(path):
            for _, kind, fields in items:
                if kind in ("add", "put"):
                    yield from fields[1] if kind == "add" else fields
    elif content.startswith(_ZSTD_MAGIC):
        yield zstandard.ZstdDecompressor().stream_reader(content, read_across_frames=True).read()
    else:
        yield content
