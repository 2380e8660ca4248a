"""Test the code generated from the .proto files."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import bkctl.codec.proto
from bkctl.codec.proto import encryptionpb_pb2, raft_serverpb_pb2
from bkctl.codec.proto.strict import has_unknown_fields, parse
from bkctl.errors import CorruptionError
from tests.support.oracles import ROOT

FOLDER = Path(bkctl.codec.proto.__file__).parent


@pytest.mark.parametrize("source", sorted(FOLDER.glob("*.proto")), ids=lambda path: path.stem)
def test_code_is_generated_for_the_oldest_supported_protobuf(source: Path) -> None:
    code = source.with_name(f"{source.stem}_pb2.py").read_text()
    [made] = re.findall(r"^# Protobuf Python Version: (\d+)\.(\d+)", code, re.MULTILINE)
    [oldest] = re.findall(r'"protobuf>=(\d+)\.(\d+)', (ROOT / "pyproject.toml").read_text())
    # A runtime refuses code from a newer generator.
    assert made[0] == oldest[0]
    assert int(made[1]) <= int(oldest[1])


def test_a_message_with_maps_and_unknown_fields_is_read() -> None:
    dictionary = encryptionpb_pb2.FileDictionary()
    dictionary.files["db/1.sst"].key_id = 7
    data = dictionary.SerializeToString()
    assert parse(encryptionpb_pb2.FileDictionary, data) == dictionary
    assert not has_unknown_fields(dictionary)
    newer = parse(encryptionpb_pb2.FileDictionary, data + b"\x78\x01")
    assert has_unknown_fields(newer)
    assert newer.files["db/1.sst"].key_id == 7


def test_a_field_of_the_wrong_type_is_corruption_at_any_depth() -> None:
    with pytest.raises(CorruptionError, match="conf_ver is not a number"):
        parse(raft_serverpb_pb2.RegionLocalState, bytes.fromhex("12042202 0a00"))
    with pytest.raises(CorruptionError, match="peer id is not a number"):
        parse(raft_serverpb_pb2.RegionLocalState, bytes.fromhex("12042a02 0a00"))
