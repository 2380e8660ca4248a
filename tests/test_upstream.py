"""The comparison with upstream, on small made-up sources."""

import subprocess
from pathlib import Path

import pytest

from tests.upstream import main

MODEL, RECORDS = "tidb/pkg/meta/model/all.go", "tikv/components/txn_types/src"
LOCK, WRITE, TYPES = (f"{RECORDS}/{name}.rs" for name in ("lock", "write", "types"))
BR, ROUTER = "tidb/br/pkg/restore/log.go", "tikv/components/backup-stream/src/router.rs"
BACKUP, RAFT = "kvproto/proto/backup.proto", "kvproto/proto/raft.proto"
META, SCHEMA = "tidb/br/pkg/metautil/meta.go", "kvproto/pkg/brpb/version.go"
CONFIG, HEADER = "tikv/src/config.rs", "tikv/components/encryption/src/encrypted_file/header.rs"
SOURCES = {
    META: """
import (
\t"path/filepath"
)
const (
\tMetaV1 = iota
\tMetaFile = "backup.lock"
)
f(backuppb.BackupSchemaVersion)""",
    SCHEMA: "const (\n\tBackupSchemaVersion uint32 = 1\n)",
    CONFIG: 'Err("format-version larger than 5 is unsupported")',
    HEADER: "enum Version {\n    V1 = 1,\n}",
    MODEL: """
type TableInfo struct {
\tA []*ColumnInfo `json:"cols"` // A remark.
\tShardRowIDBits uint64
\tB int `json:"-"`
\tprivate int
}
type ColumnInfo struct {
\tA types.FieldType `json:"type,omitempty"`
}
type DBInfo struct {
\tDeprecated struct {
\t\tInner int
\t}
}
const (
\tTableInfoVersion5 = 5
\tActionCreateTable ActionType = 3
\tActionAddColumn   ActionType = 5
)""",
    "tidb/pkg/parser/types/field_type.go": "\ntype jsonFieldType struct {\n\tTp byte\n}",
    BR: """a = "v1/backupmeta" + "v1/log_restore_tables_blocklists"
type LogRestoreTableIDsBlocklistFile struct {
\tA uint64 `protobuf:"varint,1,opt,name=first"`
}""",
    "tidb/br/log_test.go": 'a = "v1/only_in_tests"',
    ROUTER: 'f("v1/backupmeta");\nmod tests {\n    f("v1/only_in_tests");\n}',
    LOCK: "const FLAG_A: u8 = b'P'; const A_PREFIX: u8 = b'f'; LockType::A => FLAG_A,",
    WRITE: "const FLAG_A: u8 = b'D'; const A_PREFIX: u8 = b'F'; WriteType::A => FLAG_A,",
    TYPES: "struct WriteBatchFlags: u64 { const A = 0b00001000; }",
    BACKUP: """package backup;
message BackupMeta {
  repeated File renamed = 4 [(option) = false];
}
message File {
  string name = 1;
}
message Metadata {}""",
    RAFT: """package raft_cmdpb;
message RaftCmdRequest {
  repeated Request requests = 2;
}
message Request {
  CmdType cmd_type = 1;
}
enum CmdType {
  Put = 3;
}""",
}


def commit(repository, ref, files):
    """Point a ref of a new or existing repository to a commit with only these files."""
    if not repository.exists():
        subprocess.run(["git", "init", "--quiet", "--bare", "--template=", repository], check=True)
    stream = f"commit {ref}\ncommitter A <a@example.com> 0 +0000\ndata 0\n" + "".join(
        f"M 644 inline {name}\ndata {len(text) + 1}\n{text}\n" for name, text in files.items()
    )
    command = ["git", "-C", repository, "fast-import", "--quiet"]
    subprocess.run(command, input=stream, text=True, check=True)


@pytest.fixture
def compare(tmp_path, capsys):
    """Return a function that adds a branch to the three repositories, and compares them."""

    def run(sources, ref="refs/heads/release-8.5"):
        names = "tidb", "tikv", "kvproto"
        for name in names:
            own = (each for each in sources if each.startswith(f"{name}/"))
            commit(tmp_path / name, ref, {each.partition("/")[2]: sources[each] for each in own})
        return main(*(tmp_path / each for each in names)), capsys.readouterr()

    return run


def changed(name, old, new):
    assert old in SOURCES[name]
    return SOURCES | {name: SOURCES[name].replace(old, new)}


def test_known_and_reviewed_names_are_not_listed(compare):
    assert compare(SOURCES) == (0, ("Nothing is new in release-8.5.\n", ""))


@pytest.mark.parametrize(
    ("name", "old", "new", "line"),
    [
        (MODEL, '"-"', '"later,omitempty"', "TableInfo: later"),
        (MODEL, "private", "Untagged", "TableInfo: Untagged"),
        (MODEL, "private int", "*Embedded", "TableInfo: Embedded"),
        (MODEL, '"type,', '"is_columnar,', "ColumnInfo: is_columnar"),
        (MODEL, "\t}", '\t} `json:"later"`', "DBInfo: later"),
        (MODEL, "Version5", "Version99", "TableInfoVersion: 99"),
        (MODEL, "CreateTable ActionType = 3", "Later ActionType = 199", "ActionType: Later"),
        (BR, "a =", 'Join("v1", "later") +', "v1: later"),
        (BR, "varint,1", "varint,99", "LogRestoreTableIDsBlocklistFile: first"),
        (ROUTER, "mod tests {", 'f("v1", "later");\nmod tests {', "v1: later"),
        (ROUTER, "mod tests {", 'f("{}.cmeta");\nmod tests {', "Path: {}.cmeta"),
        (ROUTER, "mod tests {", "const VERSION: u8 = 2;\nmod tests {", "VERSION: 2"),
        (META, "backup.lock", "_later/%s", "Path: _later/%s"),
        (META, "MetaV1", "MetaV3", "BackupMetaVersion: 3"),
        (META, "MetaV1 = iota", "MetaV1\n\tRepoVersion = 2", "RepoVersion: 2"),
        (SCHEMA, "= 1", "= 99", "BackupSchemaVersion: 99"),
        (CONFIG, "5", "99", "SstFormatVersion: 99"),
        (HEADER, "= 1", "= 3", "EncryptedFileVersion: 3"),
        (LOCK, "b'P'", "b'Z'", "Lock: FLAG_A"),
        (LOCK, "b'f'", "b'P'", "Lock: A_PREFIX"),
        (WRITE, "b'D'", "b'F'", "Write: FLAG_A"),
        (WRITE, "b'F'", "b'Z'", "Write: A_PREFIX"),
        (TYPES, "0b00001000", "1 << 9", "WriteBatchFlags: A"),
        (BACKUP, "string name = 1", "map<string, bool> later = 99", "File: later"),
        (BACKUP, "{}", "{}\nmessage Migration {\n  bool later = 99;\n}", "Migration: later"),
        (RAFT, "Put = 3", "Later = 99", "CmdType: Later"),
    ],
)
def test_a_new_name_is_listed(compare, name, old, new, line):
    code, printed = compare(changed(name, old, new))
    assert (code, printed.out.splitlines()[:-1]) == (1, [f"{line} (release-8.5)"])


@pytest.mark.parametrize(
    ("ref", "is_read"),
    [
        ("refs/heads/master", True),
        ("refs/heads/release-7.1", True),
        ("refs/remotes/origin/release-8.5", True),
        ("refs/remotes/origin/release-10.0", True),
        ("refs/heads/release-6.1", False),
        ("refs/heads/release-8.4", False),
        ("refs/heads/release-8.5-hotfix", False),
    ],
)
def test_the_heads_of_the_maintained_branches_are_read(compare, ref, is_read):
    compare(SOURCES)
    code, printed = compare(changed(SCHEMA, "= 1", "= 99"), ref)
    lines = [f"BackupSchemaVersion: 99 ({Path(ref).name})"] * is_read
    assert (code, printed.out.splitlines()[:-1]) == (is_read, lines)


def test_a_clone_without_release_branches_is_an_error(compare):
    code, printed = compare(SOURCES, "refs/heads/master")
    assert code == 2
    assert "a release branch" in printed.err


@pytest.mark.parametrize("moved", [name for name in SOURCES if "_test" not in name])
def test_a_moved_file_is_an_error(compare, moved):
    sources = {
        name.replace("/", "/elsewhere/", 1) if name == moved else name: text
        for name, text in SOURCES.items()
    }
    code, printed = compare(sources)
    assert (code, printed.out) == (2, "")
    assert printed.err.startswith("Cannot find ")


@pytest.mark.parametrize(
    ("name", "old", "new", "missing"),
    [
        (MODEL, "type ColumnInfo", "type Other", "struct ColumnInfo"),
        (MODEL, "ActionType", "JobKind", "ActionType"),
        (MODEL, "ActionType = 5", "ActionType = iota", "number of TiDB's ActionAddColumn"),
        (BR, "type Log", "type Other", "LogRestoreTableIDsBlocklistFile"),
        (BR, "v1/", "v2/", "the log's folders"),
        (BR, "a =", '"v1/migrations" +', "backup.Migration"),
        (BACKUP, "message File", "message Other", "backup.File"),
        (SCHEMA, "= 1", "= iota", "BackupSchemaVersion"),
        (LOCK, "b'f'", "0x66", "A_PREFIX"),
        (WRITE, "WriteType", "Kind", "WriteType"),
    ],
)
def test_a_definition_in_another_form_is_an_error(compare, name, old, new, missing):
    code, printed = compare(changed(name, old, new))
    assert (code, printed.out) == (2, "")
    assert missing in printed.err
