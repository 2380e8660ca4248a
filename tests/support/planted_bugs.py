"""Bugs that make a backup wrong or raise an exception, and a way to plant one in new processes."""

from pathlib import Path

import bkctl
from bkctl.codec.memcomparable import encode

_BATCH = "                for versions in batch.hashed("
_DECIDES = "decides = (types == PUT) | (types == DELETE)"
_WRITE_LONG = "self._default.write(entries.default_keys, long_values)"
_EMITS = "is_emitted = records.types == PUT"
_SPARED = (
    "np.array([e[:2] != b'zt' or __import__('zlib').crc32(e[:-8]) % 20 > 0 "
    "for e in keys.take(among).tolist()], bool)"
)
_ONCE = "globals().setdefault('hit', token := object()) is token"

# For each bug: a file, some of its text, and the replacement.
OF_FULL_BACKUPS = {
    "range": (
        "source/worker/txn_range.py",
        "pending = files.finish()",
        f"pending = files.finish() * (not (files.total_kvs > 100 and {_ONCE}))",
    ),
    "batch": (
        "source/worker/txn_range.py",
        _BATCH,
        f"                if batch.first_key > b'zt' and {_ONCE}: continue\n{_BATCH}",
    ),
    "sst": (
        "store/scan/table_cache.py",
        "self._levels[family] = levels",
        "self._levels[family] = levels\n"
        "            if family == 'write': del levels[max(levels)][-1:]",
    ),
    "wal": (
        "store/snapshot/wal_copies.py",
        "if each.log_number > log.number}",
        "if each.log_number > log.number or each.name == 'write'}",
    ),
    "lock records": ("mvcc/scan/visible_versions.py", _DECIDES, f"{_DECIDES} | (types == 76)"),
    "revived rows": ("mvcc/scan/visible_versions.py", _DECIDES, "decides = types == PUT"),
    "unplanned ranges": (
        "source/scan/run.py",
        "left = subtract_spans(read.ranges, finished)",
        "left = subtract_spans(read.ranges[1::2], finished)",
    ),
    "shifted values": (
        "source/worker/sst_pair_writer.py",
        _WRITE_LONG,
        "self._default.write(entries.default_keys, long_values.trimmed(1, 0))",
    ),
    "early timestamp": (
        "source/worker/txn_range.py",
        "self._task.start_ts, self._task.end_ts",
        "self._task.start_ts, self._task.end_ts - (120_000 << 18)",
    ),
    "exchanged values": (
        "source/worker/sst_pair_writer.py",
        _WRITE_LONG,
        "self._default.write(entries.default_keys, ByteStrings.of(long_values.tolist()[::-1]))",
    ),
    "index key": (
        "sst/write/table_builder.py",
        "        if len(sizes) > _FEW_BLOCKS:",
        "        last = self._last_keys[-1:]\n"
        "        self._last_keys[-1:] = [e[:-9] + bytes(1) + e[-8:] for e in last]\n"
        "        if len(sizes) > _FEW_BLOCKS:",
    ),
}
OF_INCREMENTAL_BACKUPS = {
    "lost updates": (
        "mvcc/scan/visible_versions.py",
        _EMITS,
        f"{_EMITS}; is_emitted[::2] &= not self._start_ts",
    ),
    "deletes": (
        "mvcc/scan/visible_versions.py",
        "if self._deletes_after is not None:",
        "if self._deletes_after is not None and not self._start_ts:",
    ),
    "unchanged": (
        "mvcc/scan/changed_files.py",
        "if self._identify(overlay) == earlier.overlay:",
        "if True:",
    ),
    "changes replace the base": (
        "backup/publish/report.py",
        "taken_in_full(covered, result.in_full)",
        "taken_in_full(covered, [each.keys for each in result.files])",
    ),
}
BUGS = OF_FULL_BACKUPS | OF_INCREMENTAL_BACKUPS
# These affect a twentieth of the rows, of the long values, or of a night's changes.
RARE_BUGS = {
    "rare lost rows": (
        "mvcc/scan/visible_versions.py",
        _EMITS,
        f"{_EMITS}; is_emitted &= {_SPARED}",
    ),
    "rare exchanged values": (
        "source/worker/sst_pair_writer.py",
        _WRITE_LONG,
        "own = long_values.tolist(); own[::20] = own[::20][::-1]; "
        "self._default.write(entries.default_keys, ByteStrings.of(own))",
    ),
    "rare lost updates": (
        "mvcc/scan/visible_versions.py",
        _EMITS,
        f"{_EMITS}; is_emitted &= {_SPARED} | (not self._start_ts)",
    ),
}
_SHIFT = (
    "import bkctl.mvcc.format.version_batch as batch; "
    "keys = batch.with_timestamps(keys, batch.decode_timestamps(keys) {})"
)
_WRITE_KEYS = "self._write.write(entries.keys, entries.values)"
_WRITE_SHIFTED = f"keys = entries.keys; {_SHIFT}; self._write.write(keys, entries.values)"
_PICKED, _ENCODES = "is_long = lengths < 0", "pieces = self._table.add(keys, values)"
_ENCODE_SHIFTED = f"{_SHIFT} if 'write' in self.path.name else keys; {_ENCODES}"
_EARLY, _LATE = "- (1 << 40)", "+ (1 << 40)"
# These change only commit timestamps, which no checksum of TiKV covers.
TIMESTAMP_BUGS = {
    "picked early": (
        "mvcc/scan/visible_versions.py",
        _PICKED,
        f"{_PICKED}; {_SHIFT.format(_EARLY)}",
    ),
    "written early": (
        "source/worker/sst_pair_writer.py",
        _WRITE_KEYS,
        _WRITE_SHIFTED.format(_EARLY),
    ),
    "written late": ("source/worker/sst_pair_writer.py", _WRITE_KEYS, _WRITE_SHIFTED.format(_LATE)),
    "encoded early": ("sst/write/writer.py", _ENCODES, _ENCODE_SHIFTED.format(_EARLY)),
    "encoded off by one": ("sst/write/writer.py", _ENCODES, _ENCODE_SHIFTED.format("+ 1")),
}
_RAISES = "raise IndexError('planted')"
_OPENS, _COUNTS = "database = self._database\n", "self._records += records"
RAISING_BUGS = {
    "scanning": ("mvcc/scan/visible_versions.py", _EMITS, _RAISES),
    "opening": ("store/snapshot/probe_process.py", _OPENS, f"{_RAISES}\n"),
    "validating": ("sst/check/validation.py", _COUNTS, _RAISES),
}

# Some of the changed code would not run for a small store.
_AS_IF_LARGE = "_FILTERED_FROM = _MIN_DESCRIBED_BYTES = 0"
_HOOK = """
from importlib.machinery import SourceFileLoader

def get_code(self, name, usual=SourceFileLoader.get_code):
    return compile({source!r}, self.path, "exec") if self.path == {path!r} else usual(self, name)

SourceFileLoader.get_code = get_code
"""


def plant(bug: str, folder: Path) -> dict[str, str]:
    """Return the environment variables that give a Python process and its children the bug."""
    name, old, new = (BUGS | RARE_BUGS | TIMESTAMP_BUGS | RAISING_BUGS)[bug]
    path = Path(bkctl.__file__).parent / name
    assert path.read_text().count(old) == 1, f"{name} no longer has the text of this bug"
    return _with_source(path, path.read_text().replace(old, new) + _AS_IF_LARGE, folder)


_IN_ONE_CHANGE = """
def begin(self, task, saver, brange, *rest, usual=BackupWriter.__init__):
    usual(self, task, saver, brange, *rest)
    self.has_changes = task.start_ts and not brange.takes_all

def write(self, entries, long_values, usual=BackupWriter.write):
    keys = [each[:-TS_SIZE] for each in entries.keys.tolist()]
    if not self.has_changes or {victim!r} not in keys:
        return usual(self, entries, long_values)
    at = keys.index({victim!r})
    longs = [int(entries.is_long[:stop].sum()) for stop in (at, at + 1)]
    if {alters}:
        values = long_values.tolist()
        values[longs[0]] = values[longs[0]][:-1] + bytes([values[longs[0]][-1] ^ 1])
        return usual(self, entries, ByteStrings.of(values))
    if at:
        usual(self, entries.slice(0, at), long_values.slice(0, longs[0]))
    if at + 1 < len(keys):
        usual(self, entries.slice(at + 1, len(keys)), long_values.slice(longs[1], len(long_values)))

BackupWriter.__init__, BackupWriter.write = begin, write
"""


def plant_in_one_change(key: bytes, folder: Path, *, alters: bool = False) -> dict[str, str]:
    """Like `plant`, with a bug that leaves one key's change out, or `alters` its long value.

    A range that is saved in full stays right, so a second scan corrects the fault.
    """
    path = Path(bkctl.__file__).parent / "source/worker/sst_pair_writer.py"
    bug = _IN_ONE_CHANGE.format(victim=b"z" + encode(key), alters=alters)
    return _with_source(path, path.read_text() + bug, folder)


_SURPLUS_DELETE = """
def begin(self, task, saver, brange, *rest, usual=BackupWriter.__init__):
    usual(self, task, saver, brange, *rest)
    self.old_ts = 0 if brange.takes_all else task.start_ts

def write(self, entries, long_values, usual=BackupWriter.write):
    from bkctl.codec.varint import encode_uvarint
    from bkctl.mvcc.format.keys import encode_ts
    keys = [each[:-TS_SIZE] for each in entries.keys.tolist()]
    if not self.old_ts or {changed!r} not in keys:
        return usual(self, entries, long_values)
    at = keys.index({changed!r}) + 1
    long = int(entries.is_long[:at].sum())
    usual(self, entries.slice(0, at), long_values.slice(0, long))
    record = {victim!r} + encode_ts(self.old_ts), b"D" + encode_uvarint(self.old_ts)
    self._write._times.check = lambda keys: True
    self._write.write(*(ByteStrings.of([each]) for each in record))
    del self._write._times.check
    self._write.accounting.add_pairs(ByteStrings.of([{raw!r}]), ByteStrings.of([b""]))
    if at < len(keys):
        usual(self, entries.slice(at, len(keys)), long_values.slice(long, len(long_values)))

BackupWriter.__init__, BackupWriter.write = begin, write
"""


def plant_surplus_delete(key: bytes, changed: bytes, folder: Path) -> dict[str, str]:
    """Like `plant_in_one_change`, with a bug that deletes `key` as if GC had removed it.

    The night must have `changed` the key before it.
    """
    path = Path(bkctl.__file__).parent / "source/worker/sst_pair_writer.py"
    bug = _SURPLUS_DELETE.format(victim=b"z" + encode(key), changed=b"z" + encode(changed), raw=key)
    return _with_source(path, path.read_text() + bug, folder)


def _with_source(path: Path, source: str, folder: Path) -> dict[str, str]:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "sitecustomize.py").write_text(_HOOK.format(source=source, path=str(path)))
    return {"PYTHONPATH": str(folder)}
