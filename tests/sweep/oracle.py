"""Describe what a command has left behind, without the details that vary between runs."""

import hashlib
import json
import re
from pathlib import Path

from rocksdict import AccessType, Options, Rdict

from bkctl.codec.proto.backup_pb2 import BackupMeta
from tests.sweep.runner import in_fork, run_bkctl

BYSTANDERS = Path("bystander"), Path("tmp/bystander"), Path("repo/bystander")
_FACTS = "status start_ts end_ts base total_kvs crc64xor gaps uncovered covered complete_through"
_contents = {}


def digest(data):
    return hashlib.sha256(data).hexdigest()[:12]


def state():
    """Return the backups, findings, restored and exported data and bystanders as a flat dict."""
    found = dict(pair for name in ("repo", "copy") for pair in _backups(Path(name)))
    found["bystanders"] = [each.exists() for each in BYSTANDERS]
    files = [(each, each.stat().st_mtime_ns) for each in sorted(Path("store").rglob("*"))]
    found["store"] = digest(repr(files).encode())
    if Path("restored").exists():
        found["restored"] = in_fork(_pairs, "restored")
    for path in sorted(Path("export").rglob("*")):
        if path.suffix in (".csv", ".sql") and "/." not in str(path):
            table = re.sub(r"\.\d{13}", "", str(path))  # A resumed export numbers its files anew.
            found[table] = found.get(table, "") + digest(path.read_bytes())
    return found


def _backups(repository):
    chains = {}
    for folder in sorted(meta.parent for meta in repository.glob("*/backupmeta")):
        meta = BackupMeta.FromString((folder / "backupmeta").read_bytes())
        report, tags = folder / "report.json", folder / "tags.json"
        facts = json.loads(report.read_text()) if report.exists() else {}
        yield from ((f"{folder}:{fact}", str(facts.get(fact))) for fact in _FACTS.split())
        yield f"{folder}:tags", tags.exists() and tags.read_text()
        yield f"{folder}:schemas", digest(b"".join(e.SerializeToString() for e in meta.schemas))
        bad = sum(_sha256(folder / each.name) != each.sha256 for each in meta.files)
        yield f"{folder}:bad files", bad
        hashes = frozenset((each.sha256, each.start_key, each.end_key) for each in meta.files)
        key = chains[folder.name] = hashes, bad, chains.get(facts.get("base"))
        if key not in _contents:
            scan = run_bkctl(f"scan {folder.name} --storage {repository} --limit 0")
            pairs = [line for line in scan.said.splitlines() if not line.startswith("bkctl:")]
            _contents[key] = scan.code or (len(pairs), digest("".join(pairs).encode()))
        yield f"{folder}:content", _contents[key]
    findings = {
        (path.name.rpartition("-")[0], each["kind"])
        for path in repository.glob(".bkctl-checks/*.findings")
        # On a full disk, an empty file records corrupt files.
        for each in json.loads(path.read_bytes() or '[{"kind": "files"}]')
    }
    yield f"{repository}:findings", sorted(each for each in findings if each[1] != "access")
    yield f"{repository}:denials", sorted(each for each in findings if each[1] == "access")


def _sha256(path):
    return path.exists() and hashlib.sha256(path.read_bytes()).digest()


def _pairs(folder):
    names = sorted(Rdict.list_cf(folder))
    families = {name: Options(raw_mode=True) for name in names}
    db = Rdict(folder, Options(raw_mode=True), families, AccessType.read_only())
    pairs = [key + value for name in names for key, value in db.get_column_family(name).items()]
    return len(pairs), digest(b"".join(pairs))
