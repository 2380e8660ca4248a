"""The comparison with upstream, on small made-up sources."""

from pathlib import Path

import pytest

from tests.upstream import main

MODEL, RECORDS = "tidb/pkg/meta/model/all.go", "tikv/components/txn_types/src"
LOCK, WRITE, TYPES = (f"{RECORDS}/{name}.rs" for name in ("lock", "write", "types"))
BR, ROUTER = "tidb/br/pkg/restore/log.go", "tikv/components/log/router.rs"
BACKUP, RAFT = "kvproto/proto/backup.proto", "kvproto/proto/raft.proto"
SOURCES = {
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
    ROUTER: 'f("v1/backupmeta/{}");\nmod tests {\n    f("v1/only_in_tests");\n}',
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


@pytest.fixture
def compare(tmp_path, capsys):
    def run(sources):
        for name, text in sources.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return main(*(tmp_path / each for each in ("tidb", "tikv", "kvproto"))), capsys.readouterr()

    return run


def changed(name, old, new):
    assert old in SOURCES[name]
    return SOURCES | {name: SOURCES[name].replace(old, new)}


def test_known_and_reviewed_names_are_not_listed(compare):
    assert compare(SOURCES) == (0, ("Nothing is new.\n", ""))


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
        (ROUTER, "mod tests {", "mod other {", "v1: only_in_tests"),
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
    assert (code, printed.out.splitlines()[:-1]) == (1, [line])


@pytest.mark.parametrize("moved", [name for name in SOURCES if "_test" not in name])
def test_a_moved_file_is_an_error(compare, moved):
    sources = {
        str(Path("elsewhere", name)) if name == moved else name: text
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
        (LOCK, "b'f'", "0x66", "A_PREFIX"),
        (WRITE, "WriteType", "Kind", "WriteType"),
    ],
)
def test_a_definition_in_another_form_is_an_error(compare, name, old, new, missing):
    code, printed = compare(changed(name, old, new))
    assert (code, printed.out) == (2, "")
    assert missing in printed.err
