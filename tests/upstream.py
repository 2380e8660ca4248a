"""List the definitions in TiDB's, TiKV's and kvproto's source that bkctl does not know.

    python -m tests.upstream TIDB TIKV KVPROTO

The arguments are Git repositories. The heads of `master` and of the release branches are read.
A name is known if bkctl's code handles it, or if `upstream.toml` says why it need not. The exit
code is 1 if a name is new, and 2 if a definition is not where this script looks for it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from google.protobuf.descriptor import Descriptor

from bkctl.codec.proto import backup_pb2, log_backup_pb2, raft_cmdpb_pb2
from bkctl.codec.text import toml_text
from bkctl.errors import CorruptionError
from bkctl.mvcc.format.lock import Lock, parse_lock
from bkctl.mvcc.format.write import WriteRecord, parse_write
from bkctl.pitr.log.schemas import _CREATE_PARTITIONS
from bkctl.raft.raft_apply.replica import _FLASHBACK_FLAG
from bkctl.repository.backup_dir.own_files import _OWN_NAME
from bkctl.repository.backupmeta.stream_parser import _LATEST_SCHEMA_VERSION
from bkctl.sst.format.footer import MAX_FORMAT_VERSION
from bkctl.tidb.schema import ddl_jobs
from bkctl.tidb.values.supported_features import _COLUMN, _INDEX, _TABLE, _Layout

Unknown = Iterator[tuple[str, str]]
"""The kinds and names of what bkctl's code does not handle."""

# Of the series in this range, only X.1 and X.5 get patches.
_OLDEST_SERIES, _NEWEST_SERIES = (6, 5), (8, 5)
_BR, _TIKV_BACKUP = "br/pkg/**/*.go", "components/*backup*/src/**/*.rs"
# Lightning, and the clients of PD, etcd and the clouds, define no format of a backup.
_UNRELATED = re.compile(
    r"br/pkg/(aws|conn|glue|lightning|pdutil|storage|streamhelper)/|backup-stream/src/metadata/"
)
# TiDB 6.5 has no `pkg`, and 8.4 moved the definitions out of the parser.
_MODEL = ("pkg/meta/model/*.go", "pkg/parser/model/*.go", "parser/model/*.go")
_FIELD_TYPE = ("pkg/parser/types/field_type.go", "parser/types/field_type.go")
_TEST = re.compile(r"(\b|_|util)tests?(\b|_|util)")
# Older releases have neither these folders of a log nor their messages.
_FOLDER_OF = {
    "backup.Migration": "migrations",
    "backup.LogFileSubcompactions": "compactions",
    "backup.IngestedSSTs": "ext_backups",
}
_ROOTS = {
    "backup.BackupMeta": backup_pb2.BackupMeta,
    "backup.Metadata": log_backup_pb2.Metadata,
    "backup.Migration": log_backup_pb2.Migration,
    "backup.LogFileSubcompactions": log_backup_pb2.LogFileSubcompactions,
    "backup.IngestedSSTs": log_backup_pb2.IngestedSSTs,
    "raft_cmdpb.RaftCmdRequest": raft_cmdpb_pb2.RaftCmdRequest,
}


class MissingError(Exception):
    """Raised for a definition that a repository does not have in the expected place or form."""


def git(repository: Path, *words: str) -> str:
    done = subprocess.run(["git", "-C", repository, *words], capture_output=True, check=False)
    if done.returncode:
        raise MissingError(f"the source in {repository} ({done.stderr.decode().strip()})")
    return done.stdout.decode("utf-8", "replace")


def branches(repository: Path) -> dict[str, str]:
    """Return the heads of `master` and the maintained release branches, as last fetched."""
    listed = git(repository, "show-ref")
    pattern = r"(?m)^(\w+) refs/(?:heads|remotes/origin)/(master|release-(\d+)\.(\d+))$"
    heads = {}
    for commit, name, major, minor in re.findall(pattern, listed):
        series = int(major or 0), int(minor or 0)
        is_patched = series >= _OLDEST_SERIES and series[1] in (1, 5)
        if name == "master" or is_patched or series > _NEWEST_SERIES:
            heads[name] = commit
    if not heads.keys() - {"master"}:
        raise MissingError(f"a release branch in {repository}")
    return heads


class Source:
    """The files at the head of a branch."""

    def __init__(self, repository: Path, branch: str) -> None:
        self._repository, self._commit = repository, branches(repository).get(branch)
        if not self._commit:
            raise MissingError(f"the branch in {repository}")
        paths = git(repository, "ls-tree", "-r", "-z", "--name-only", self._commit).split("\0")
        self._paths = [
            PurePosixPath(each)
            for each in paths
            if each.endswith((".go", ".rs", ".proto")) and not _TEST.search(each)
        ]

    def read(self, *patterns: str, without: re.Pattern[str] | None = None) -> str:
        """Return the text of the matching files, without tests and line comments."""
        paths = [each for each in self._paths if any(map(each.full_match, patterns))]
        paths = [each for each in paths if not (without and without.search(str(each)))]
        if not paths:
            raise MissingError(f"{' or '.join(patterns)} in {self._repository}")
        text = git(self._repository, "show", *(f"{self._commit}:{each}" for each in paths))
        code = re.sub(r"(?ms)^(pub(\(crate\))? )?mod tests? \{.*?^\}", "", text)
        return re.sub(r"(?m)(^|\s)//.*", "", code)


def find(pattern: str, text: str, what: str) -> list:
    """Return all matches of `pattern`, of which there must be at least one."""
    if not (found := re.findall(pattern, text, re.MULTILINE | re.DOTALL)):
        raise MissingError(what)
    return found


def json_fields(go: str, struct: str, layout: _Layout) -> Unknown:
    """Compare a Go struct, and those nested in it, with the layout that bkctl accepts."""
    what = f"TiDB's struct {struct}"
    body = find(rf"^type {struct} struct \{{$(.*?)^\}}", go, what)[0]
    body = re.sub(r"(?s) struct \{\s.*?\n\t\}", " struct", body)
    for line in find(r"^\t\S[^\n]*", body, what):
        words, tag = re.findall(r"\w+", line.split("`")[0]), re.search(r'json:"([^",]+)', line)
        name = tag[1] if tag else words[0]
        if name in layout.children:
            child = words[-1].replace("FieldType", "jsonFieldType")
            yield from json_fields(go, child, layout.children[name])
        elif name not in ("-", *layout.fields.split(), *layout.limits) and not line[1].islower():
            yield struct, name


def definitions(tidb: Source) -> Unknown:
    """Compare the fields and format versions of TiDB's definitions, and its DDL job types."""
    go = tidb.read(*_MODEL) + tidb.read(*_FIELD_TYPE)
    yield from json_fields(go, "TableInfo", _TABLE)
    yield from json_fields(go, "DBInfo", _Layout(""))
    newest = {
        "TableInfo": _TABLE.limits["version"],
        "ColumnInfo": _COLUMN.limits["version"],
        "GlobalIndex": _INDEX.limits["global_index_version"],
    }
    for kind, number in find(rf"^\t({'|'.join(newest)})VersionV?(\d+)\b", go, "TiDB's versions"):
        if int(number) > newest[kind]:
            yield f"{kind}Version", number
    named = [value for name, value in vars(ddl_jobs).items() if name[0].isupper()]
    for name, value in find(r"^\t\w*?Action(\w+) +ActionType += (\S+)", go, "TiDB's ActionType"):
        job = ddl_jobs.DdlJob(int(find(r"^\d+$", value, f"the number of TiDB's Action{name}")[0]))
        acts = job.creates_tables, job.retires_table, job.backfills_rows, job.backfills_indexes
        if not any(acts) and job.type not in (*named, *_CREATE_PARTITIONS):
            yield "ActionType", name


def log_folders(source: Source, files: str) -> set[str]:
    """Return the names that a program puts below a log backup's `v1`."""
    text = source.read(files)
    find('"v1/backupmeta', text, f"the log's folders in {files}")
    return set(re.findall(r'(?:"/?v1/|[({]"v1",\s*")([A-Za-z_]\w*)', text))


def proto_fields(protos: dict[str, str], name: str, own: Descriptor) -> Unknown:
    """Compare a protobuf message, and those nested in it, with bkctl's by their numbers."""
    pending, seen = [(name, own)], set()
    while pending:
        name, own = each = pending.pop()
        if each in seen:
            continue
        seen.add(each)
        package, _, short = name.partition(".")
        what, text = f"kvproto's {name}", protos.get(package, "")
        body = find(rf"^(?:message|enum) {short} ?\{{(\}}|.*?^\}})", text, what)[0]
        is_message = isinstance(own, Descriptor)
        known = own.fields_by_number if is_message else own.values_by_number if own else {}
        for kind, field, number in re.findall(r"(?:([\w.]+)>? +)?(\w+) *= *(\d+) *[;[]", body):
            if (found := known.get(int(number))) is None:
                yield short, field
            elif kind[:1].isupper() or "." in kind:
                inner = kind if "." in kind else f"{package}.{kind}"
                pending.append((inner, found.message_type or found.enum_type))


def blocklist_fields(tidb: Source) -> Unknown:
    """Compare br's record of a `br restore point`, which is not defined in kvproto."""
    struct, go = "LogRestoreTableIDsBlocklistFile", tidb.read("br/pkg/restore/*.go")
    body = find(rf"^type {struct} struct \{{(.*?)^\}}", go, f"br's struct {struct}")[0]
    for number, name in find(r'protobuf:"\w+,(\d+),.*?name=(\w+)', body, f"the fields of {struct}"):
        if int(number) not in log_backup_pb2.RestoreBlocklist.DESCRIPTOR.fields_by_number:
            yield struct, name


def metadata(tidb: Source, tikv: Source, kvproto: Source) -> Unknown:
    """Compare the log's folders, the metadata of backups and logs, and the Raft commands."""
    folders = log_folders(tidb, "br/**/*.go") | log_folders(tikv, "components/**/*.rs")
    for name in folders:
        if not any(_OWN_NAME.fullmatch(f"v1/{name}{file}") for file in ("", "/1.meta", "/1.ts")):
            yield "v1", name
        elif name == "log_restore_tables_blocklists":
            yield from blocklist_fields(tidb)
    text = kvproto.read("proto/*.proto", "include/eraftpb.proto")
    parts, protos = re.split(r"(?m)^package (\w+);", text), defaultdict(str)
    for package, source in zip(parts[1::2], parts[2::2], strict=True):
        protos[package] += source
    for name, own in _ROOTS.items():
        is_defined = re.search(rf"message {own.DESCRIPTOR.name}\b", text)
        if is_defined or _FOLDER_OF.get(name, "backupmeta") in folders:
            yield from proto_fields(protos, name, own.DESCRIPTOR)


def reads_to_end(parse: Callable[[bytes], Lock | WriteRecord], start: bytes) -> bool:
    """Return whether a parser gets past `start` and some zeros, to a short value behind them."""
    for zeros in range(17):
        with suppress(CorruptionError):
            if parse(start + bytes(zeros) + b"v\x01x").short_value == b"x":
                return True
    return False


def flags(tikv: Source) -> Unknown:
    """Try bkctl's parsers on each type and optional field of TiKV's lock and write records."""
    common = tikv.read("components/txn_types/src/types.rs")
    for kind, parse, head in (("Lock", parse_lock, b"\0\1\1"), ("Write", parse_write, b"\1")):
        rust = tikv.read(f"components/txn_types/src/{kind.lower()}.rs")
        types = find(rf"{kind}Type::\w+ => ([A-Z_]+),", rust, f"TiKV's {kind}Type")
        letters = dict(re.findall(r"const (\w+): u8 = ([^;]+);", common + rust))
        for name in {*types, *find(r"\b\w+_PREFIX\b|\bFLAG_\w+", rust, f"TiKV's {kind} flags")}:
            flag = find("^b'(.)'$", letters.get(name, ""), f"the letter of TiKV's {name}")[0]
            if name in types:
                with suppress(CorruptionError):
                    parse(flag.encode() + head)
                    continue
            elif reads_to_end(parse, b"P" + head + flag.encode()):
                continue
            yield kind, name
    body = find(r"struct WriteBatchFlags\b(.*?)\}", common, "TiKV's WriteBatchFlags")[0]
    for name, value in find(r"const (\w+) = ([^;]+);", body, "TiKV's WriteBatchFlags"):
        if not re.fullmatch(f"0b0*{_FLASHBACK_FLAG:b}", value):
            yield "WriteBatchFlags", name


def format_versions(br: str, rust: str, tikv: Source, kvproto: Source) -> Unknown:
    """List the version numbers of the formats of backups, SST files and encryption keys."""
    go = br + kvproto.read("pkg/brpb/*.go")
    numbers = re.findall(r"(?m)^(?:const |\t)(\w*Version(?:V?\d+)?)(?: +\w+)? += (\d+)$", go)
    if "BackupSchemaVersion" in br and "BackupSchemaVersion" not in dict(numbers):
        raise MissingError("the number of kvproto's BackupSchemaVersion")
    numbers += re.findall(r"const (\w*VERSION\w*): \w+ = (\d+);", rust)
    config = tikv.read("src/config.rs", "src/config/mod.rs")
    limits = re.findall(r"format.version larger than (\d+)", config)
    numbers += [("SstFormatVersion", each) for each in limits]
    newest = {"BackupSchemaVersion": _LATEST_SCHEMA_VERSION, "SstFormatVersion": MAX_FORMAT_VERSION}
    yield from ((name, number) for name, number in numbers if int(number) > newest.get(name, -1))
    for number in find(r"^\tMetaV(\d+)\b", br, "br's versions of backupmeta"):
        yield "BackupMetaVersion", number
    header = tikv.read("components/encryption/src/encrypted_file/header.rs")
    body = find(r"enum Version \{(.*?)\}", header, "TiKV's versions of encrypted files")[0]
    yield from (("EncryptedFileVersion", number) for number in re.findall(r"= (\d+)", body))


def file_names(br: str, rust: str) -> Unknown:
    """List the strings in the backup code of br and TiKV that look like a path in a storage."""
    go = re.sub(r"(?ms)^import (\(.*?\)|[^\n]*)", "", br)
    for text in re.findall(r'"([\w%{][\w%{}:?./-]*)"', go + rust):
        if re.search(r"^[\w{}%-]+/|\.(c?meta|json|lock|log|sst|txt)$", text):
            yield "Path", text


def compare(repositories: tuple[Path, Path, Path], branch: str) -> set[tuple[str, str]]:
    """Return all that bkctl's code does not handle in one branch of the three repositories."""
    try:
        tidb, tikv, kvproto = (Source(each, branch) for each in repositories)
        br, rust = tidb.read(_BR, without=_UNRELATED), tikv.read(_TIKV_BACKUP, without=_UNRELATED)
        return {
            *definitions(tidb),
            *metadata(tidb, tikv, kvproto),
            *flags(tikv),
            *format_versions(br, rust, tikv, kvproto),
            *file_names(br, rust),
        }
    except MissingError as e:
        raise MissingError(f"{e}, for {branch}") from e


def main(tidb: Path, tikv: Path, kvproto: Path) -> int:
    reviewed = toml_text.loads(Path(__file__).with_suffix(".toml").read_text())
    new = defaultdict(list)
    try:
        for branch in (names := sorted(branches(tidb))):
            for kind, name in compare((tidb, tikv, kvproto), branch):
                if name not in " ".join(reviewed.get(kind, ())).split():
                    new[kind, name].append(branch)
    except MissingError as e:
        print(f"Cannot find {e}. Fetch it, or adapt tests/upstream.py.", file=sys.stderr)
        return 2
    for (kind, name), found_in in sorted(new.items()):
        print(f"{kind}: {name} ({', '.join(found_in)})")
    if new:
        print("Handle each, or review it in tests/upstream.toml.")
    else:
        print(f"Nothing is new in {', '.join(names)}.")
    return int(bool(new))


if __name__ == "__main__":
    sys.exit(main(*map(Path, sys.argv[1:])))
