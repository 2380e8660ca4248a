"""Print the pairs of a transactional backup without bkctl, following docs/format.md.

Usage: python examples/read_backup.py REPOSITORY NAME [KEY_FILE]
"""

import hashlib
import heapq
import hmac
import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from io import BytesIO
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from rocksdict import Options, Rdict

Message = defaultdict[int, list[Any]]
Ranges = list[tuple[str, str]]  # Keys in lower-case hexadecimal sort as their bytes do.
FORMAT = 11
MARK = b"\0bkctl"
UNBOUNDED = "g"  # Sorts after every such key.


def varint(stream: BytesIO) -> int:
    """Read one varint."""
    byte = stream.read(1)[0]
    return byte if byte < 128 else byte - 128 + (varint(stream) << 7)


def parse(data: bytes) -> Message:
    """Group the values of a protobuf message by field number."""
    stream = BytesIO(data)
    fields: Message = defaultdict(list)
    while stream.tell() < len(data):
        number, wire_type = divmod(varint(stream), 8)
        value = varint(stream) if wire_type in (0, 2) else {1: 8, 5: 4}[wire_type]
        fields[number].append(stream.read(value) if wire_type else value)
    return fields


def read_checked(path: Path, sha256: str) -> bytes:
    """Read a file and check its hash."""
    data = path.read_bytes()
    if hashlib.sha256(data).hexdigest() != sha256:
        raise ValueError(f"{path} has a wrong SHA-256 hash")
    return data


def decrypt(data: bytes, iv: bytes, secret: bytes) -> bytes:
    """Decrypt a file."""
    if not secret:
        raise ValueError("the backup is encrypted, and the key is missing")
    return Cipher(algorithms.AES(secret), modes.CTR(iv)).decryptor().update(data)


def read_file(backup: Path, file: Message, secret: bytes) -> bytes:
    """Read, check and decrypt the data file that a File message names."""
    data = read_checked(backup / file[1][0].decode(), file[2][0].hex())
    return decrypt(data, file[12][0], secret) if any(file[12]) else data


def read_metadata(path: Path, iv: bytes, sha256: bytes, secret: bytes) -> bytes:
    """Read a metadata file, and check the hash of its plaintext."""
    data = decrypt(path.read_bytes(), iv, secret) if iv else path.read_bytes()
    if hashlib.sha256(data).digest() != sha256:
        raise ValueError(f"{path} has a wrong SHA-256 hash")
    return data


def parse_meta(stored: bytes, secret: bytes) -> Message:
    """Parse a backupmeta, after checking its HMAC if it has the mark."""
    if not stored.startswith(MARK):
        return parse(stored)
    iv, data = stored[:16], decrypt(stored[16:], stored[:16], secret)
    mac_key = hmac.digest(secret, b"bkctl authentication key", "sha256")
    expected = b"\x52\x2fbkctl format 11" + hmac.digest(mac_key, iv + data[49:], "sha256")
    if not hmac.compare_digest(data[:49], expected):
        raise ValueError("a backupmeta has a wrong HMAC: it was altered, or has another key")
    return parse(data)


def indexed_files(backup: Path, index: bytes, secret: bytes) -> Iterator[Message]:
    """Yield the data files below a MetaFile message."""
    fields = parse(index)
    yield from map(parse, fields[2])
    for file in map(parse, fields[1]):
        data = read_metadata(backup / file[1][0].decode(), b"".join(file[12]), file[2][0], secret)
        yield from indexed_files(backup, data, secret)


def read_report(backup: Path, secret: bytes) -> dict[str, Any]:
    """Read the report of a finished backup that is not partial."""
    if not (backup / "backupmeta").is_file():
        raise ValueError(f"{backup} is unfinished or does not exist")
    if (stored := (backup / "backupmeta").read_bytes()).startswith(MARK):
        attached = parse_meta(stored, secret)[10][1]
        data = read_metadata(backup / "backupmeta.report", attached[:16], attached[16:48], secret)
        report = dict(json.loads(data), backupmeta_sha256=hashlib.sha256(stored).hexdigest())
    else:
        report = dict(json.loads(data := (backup / "report.json").read_bytes()))
    if report.keys() & {"min_format", "head_sha256", "sha256"}:
        lines = b"".join(data.splitlines(keepends=True)[:-2])
        if hashlib.sha256(lines).hexdigest() != report.get("sha256"):
            raise ValueError(f"the report of {backup} has a wrong SHA-256 hash")
    if report.get("min_format", 0) > FORMAT:
        raise ValueError(f"{backup} has a newer format")
    if report["status"] != "ok":
        raise ValueError(f"{backup} is {report['status']}")
    report.setdefault("covered", [{"start_key": "", "end_key": "", "start_ts": report["start_ts"]}])
    return report


def check_chain(newest_first: list[Path], secret: bytes) -> None:
    """Raise ValueError if a chain is incomplete or inconsistent, and warn if that is unknown."""
    report = read_report(newest := newest_first[0], secret)
    for backup in newest_first:
        if read_report(backup, secret).get("confirmation", {}).get("difference"):
            raise ValueError(f"{backup} differed from TiKV")
    if report.get("uncovered"):
        raise ValueError(f"{newest} lacks some of the requested keys")
    if report.get("minority"):
        raise ValueError(f"{newest} may lack writes, because some Regions had no quorum")
    if report.get("complete_through") == 0:
        print(f"warning: {newest} is not known to have all writes", file=sys.stderr)


def covered(report: dict[str, Any], *, full_only: bool = False) -> Ranges:
    """List the covered ranges, or only those for which the backup has all data."""
    parts = [part for part in report["covered"] if not full_only or part["start_ts"] == 0]
    return [(part["start_key"].lower(), part["end_key"].lower() or UNBOUNDED) for part in parts]


def subtract(ranges: Ranges, holes: Ranges) -> Ranges:
    """Remove the holes from the ranges."""
    for start, end in holes:
        parts = [part for a, b in ranges for part in ((a, min(b, start)), (max(a, end), b))]
        ranges = [(a, b) for a, b in parts if a < b]
    return ranges


def is_base(base: dict[str, Any], report: dict[str, Any]) -> bool:
    """Tell whether the first report describes a base of the second."""
    if report.get("base_sha256"):
        return report["base_sha256"] in (base["backupmeta_sha256"], base.get("merged_sha256"))
    same_store = all(base.get(field) == report.get(field) for field in ("cluster_id", "store_id"))
    return same_store and bool(base["end_ts"] == report["start_ts"])


def find_chain(backup: Path, secret: bytes) -> dict[Path, Ranges]:
    """Map the backups of a chain, newest first, to the keys wanted from each."""
    reports = {backup: read_report(backup, secret)}
    for path in sorted(backup.parent.glob("[!.]*")):
        with suppress(OSError, ValueError, KeyError, TypeError):  # It cannot be a base.
            reports[path] = read_report(path, secret)
    chain = {backup: covered(reports[backup])}
    while wanted := subtract(chain[backup], covered(reports[backup], full_only=True)):
        bases = [p for p in reports if p not in chain and is_base(reports[p], reports[backup])]
        if not bases:
            raise ValueError(f"the base of {backup} is missing, unfinished or partial")
        bases = [p for p in bases if not subtract(wanted, covered(reports[p]))]
        if not bases:
            raise ValueError(f"the chain has a gap: the base of {backup} covers too few keys")
        backup = min(bases, key=lambda p: reports[p]["start_ts"])  # Prefer the shortest chain.
        chain[backup] = wanted
    return chain


def records(
    backup: Path, wanted: Ranges, secret: bytes, stack: ExitStack
) -> Iterator[tuple[str, bytes | None]]:
    """Yield a backup's wanted keys in order, each with its value or None for a delete."""
    sha256 = read_report(backup, secret)["backupmeta_sha256"]
    meta = parse_meta(read_checked(backup / "backupmeta", sha256), secret)
    if any(meta[8]):
        raise ValueError(f"{backup} is a RawKV backup")
    work = Path(stack.enter_context(TemporaryDirectory()))
    options = Options(raw_mode=True)
    options.set_max_open_files(32)
    databases: dict[str, Any] = {
        cf: stack.enter_context(closing(Rdict(str(work / cf), options)))
        for cf in ("write", "default")
    }
    indexes = b"".join(meta[13] + meta[15])  # Concatenation merges protobuf messages.
    for file in (*map(parse, meta[4]), *indexed_files(backup, indexes, secret)):
        (work / "next.sst").write_bytes(read_file(backup, file, secret))
        databases[file[10][0].decode()].ingest_external_file([str(work / "next.sst")])
    for stored, record in databases["write"].items():
        groups = (stored[i : i + 9] for i in range(1, len(stored) - 8, 9))
        key = b"".join(group[: 8 - (255 - group[8])] for group in groups).hex()
        if not any(start <= key < end for start, end in wanted):
            continue
        stream = BytesIO(record)
        kind, start_ts = stream.read(1), varint(stream)
        if kind == b"D":
            yield key, None
        elif kind != b"P":
            raise ValueError(f"{backup} has a record of unknown type for key {key}")
        elif stream.read(1) == b"v":
            yield key, stream.read(stream.read(1)[0])
        else:
            yield key, databases["default"][stored[:-8] + (2**64 - 1 - start_ts).to_bytes(8, "big")]


def main(repository: str, name: str, key_file: str = "") -> None:
    """Print the visible pairs in key order, and then fail if they may be incomplete or wrong."""
    secret = bytes.fromhex(Path(key_file).read_text(encoding="ascii")) if key_file else b""
    chain = find_chain(Path(repository, name), secret)
    with ExitStack() as stack:
        streams = [records(backup, wanted, secret, stack) for backup, wanted in chain.items()]
        merged = heapq.merge(*streams, key=lambda pair: pair[0])
        for key, pairs in groupby(merged, key=lambda pair: pair[0]):
            _, value = next(pairs)  # The merge is stable, so the newest backup comes first.
            if value is not None:
                print(key, value.hex())
    check_chain(list(chain), secret)


if __name__ == "__main__":
    if len(sys.argv) not in (3, 4):
        sys.exit("usage: read_backup.py REPOSITORY NAME [KEY_FILE]")
    try:
        main(*sys.argv[1:])
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    except Exception as error:  # noqa: BLE001 (rocksdict raises plain exceptions)
        sys.exit(f"error: cannot read the backup (wrong key or invalid data?): {error!r}")
