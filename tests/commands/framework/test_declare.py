from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import MAX_TSO, parse_timestamp
from bkctl.commands.framework import declare as options
from bkctl.commands.options.selection.key_range import KeyOptions
from bkctl.commands.options.selection.raw_kv import Raw
from bkctl.commands.options.selection.time_range import Window, check_clock
from bkctl.commands.options.source.region_map import load_region_map
from bkctl.commands.parsing.keys import KeyFormat, parse_key
from bkctl.commands.parsing.sizes_durations import rate
from bkctl.commands.runtime.job_count import default_jobs
from bkctl.errors import RegionMapError, UsageError
from bkctl.regions.region import Peer, Region, RegionEpoch
from tests.support.console import write_map


@pytest.mark.parametrize("text", ["0x74", "0X74", " 74", "74\n"])
def test_pasted_hex_keys_are_accepted(text):
    assert parse_key(text, KeyFormat.HEX) == b"t"


@given(st.binary(max_size=40))
def test_an_encoded_key_is_decoded(raw_key):
    assert parse_key(encode(raw_key).hex(), KeyFormat.HEX) == raw_key


def test_an_encoded_key_causes_a_notice(capsys):
    key = b"t" + bytes(7) + b"\x64_r"
    assert parse_key(encode(key).hex().upper(), KeyFormat.HEX) == key
    told = capsys.readouterr().err
    assert f"an encoded key, so the decoded key {key.hex().upper()} is used instead" in told


def test_a_table_name_is_refused_without_schemas():
    with pytest.raises(UsageError, match=r"--start-key: 'shop\.orders' is not a hexadecimal key"):
        KeyOptions(start_key="shop.orders").window()


@given(st.binary(max_size=8))
def test_hex_keys_are_read_in_either_case(raw_key: bytes) -> None:
    assert parse_key(raw_key.hex(), KeyFormat.HEX) == raw_key
    assert parse_key(raw_key.hex().upper(), KeyFormat.HEX) == raw_key


@pytest.mark.parametrize("text", ["7", "7g", "74 80", "0x7", "７４"])  # noqa: RUF001
def test_invalid_hex_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="two digits per byte"):
        parse_key(text, KeyFormat.HEX)


@pytest.mark.parametrize(
    ("text", "raw_key"),
    [
        ("abc", b"abc"),
        (r"a\x00b\xFf", b"a\x00b\xff"),
        (r"t\200\000\000", b"t\x80\x00\x00"),
        (r"\377", b"\xff"),
        (r"\a\b\f\n\r\t\v", b"\a\b\f\n\r\t\v"),
        (r"\"\'\\", b"\"'\\"),
        (r"\\x41", b"\\x41"),
        ("ü", "ü".encode()),
        ("", b""),
    ],
)
def test_escaped_keys_are_read_as_tikv_ctl_prints_them(text: str, raw_key: bytes) -> None:
    assert parse_key(text, KeyFormat.ESCAPED) == raw_key


@pytest.mark.parametrize("text", ["\\", r"a\x0", r"\xzz", r"\400", r"\777", r"\08", r"\q", "\\ü"])
def test_bad_escapes_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="is not a valid escape"):
        parse_key(text, KeyFormat.ESCAPED)


@pytest.mark.parametrize(
    "text", ["7461", "t", "t-1", "t100_", "t100_x5", "t100_r5_0", "t100r5", f"t1_r{1 << 63}"]
)
def test_an_invalid_table_key_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="is not a table key; write it like t100"):
        parse_key(text, KeyFormat.TABLE)


@given(st.binary(max_size=40))
def test_raw_keys_are_the_bytes_of_the_argument(raw_key: bytes) -> None:
    assert parse_key(os.fsdecode(raw_key), KeyFormat.RAW) == raw_key


def test_a_bad_key_is_named() -> None:
    with pytest.raises(UsageError, match=r"^--end-key: 'zz' is not a hexadecimal key"):
        KeyOptions(start_key="00", end_key="zz").window()


@pytest.mark.parametrize(("start", "end"), [("61", "61"), ("62", "61"), ("6100", "61")])
def test_an_empty_key_range_is_refused(start: str, end: str) -> None:
    with pytest.raises(UsageError, match="--end-key 61 is not after --start-key"):
        KeyOptions(start_key=start, end_key=end).window()


def test_omitted_keys_leave_the_range_unbounded() -> None:
    assert KeyOptions().window() == (b"", b"")
    assert KeyOptions(start_key="61").window() == (b"a", b"")


def test_start_ts_after_end_ts_is_refused() -> None:
    Window(start_ts=5, end_ts=5).check()
    with pytest.raises(UsageError, match=r"--start-ts 6 .* is later than --end-ts 5"):
        Window(start_ts=6, end_ts=5).check()


def test_a_future_end_ts_causes_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    for text in ("now", "-15m", str(MAX_TSO)):
        Window(end_ts=parse_timestamp(text)).warn_of_future()
    assert capsys.readouterr().err == ""
    Window(end_ts=parse_timestamp("now") + (3_600_000 << 18)).warn_of_future()
    assert "is in the future: this machine's clock shows 2" in " ".join(
        capsys.readouterr().err.split()
    )


def test_a_store_written_in_the_future_reveals_a_wrong_clock(
    tmp_path: Path,
) -> None:
    (tmp_path / "db").mkdir()
    log = tmp_path / "db" / "000007.log"
    log.touch()
    check_clock([tmp_path, tmp_path / "nothing"])
    os.utime(log, (0, time.time() + 3600))
    with pytest.raises(UsageError, match=r"last written at 2.* Correct the clock, or .* --end-ts"):
        check_clock([tmp_path])


def test_a_small_rate_without_a_unit_is_refused() -> None:
    assert rate("--rate-limit", "1KiB") == 1024
    with pytest.raises(UsageError, match="--rate-limit: 50 bytes per second is too low"):
        rate("--rate-limit", "50")


def test_a_missing_option_error_lists_all_ways_to_set_it() -> None:
    assert options.required("--db", 0) == 0
    with pytest.raises(UsageError, match=r"--wal-dir.*BKCTL_WAL_DIR.*wal-dir in bkctl\.toml"):
        options.required("--wal-dir", None)


def test_a_column_family_is_for_raw_stores() -> None:
    assert Raw(raw=True).family() == "default"
    assert Raw(raw=True, cf="write").family() == "write"
    with pytest.raises(UsageError, match="--cf write"):
        Raw(cf="write").family()


@pytest.mark.parametrize(("cores", "jobs"), [(1, 1), (2, 1), (3, 1), (8, 4), (64, 8)])
def test_default_jobs_are_half_of_the_cores(
    cores: int, jobs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(cores)), raising=False)
    monkeypatch.setattr("bkctl.process.host.capacity._groups", lambda controller: ())
    monkeypatch.setattr("bkctl.commands.runtime.job_count.free_memory", lambda: 8 << 30)
    assert default_jobs() == jobs
    monkeypatch.setattr("bkctl.commands.runtime.job_count.free_memory", lambda: 2 << 30)
    assert default_jobs() == min(jobs, 2)


def test_region_map_none_is_one_region_over_all_keys() -> None:
    region_map, skipped = load_region_map("none", None)
    assert [(region.start_key, region.end_key) for region in region_map.regions] == [(b"", b"")]
    assert skipped == []


def test_region_map_file_records_dropped_regions(tmp_path: Path) -> None:
    peer = Peer(1, 1)
    newer = Region(2, b"a", b"c", RegionEpoch(1, 9), (peer,), peer)
    older = Region(3, b"b", b"d", RegionEpoch(1, 8), (peer,), peer)
    path = write_map(tmp_path / "regions.json", newer, older)
    region_map, skipped = load_region_map(str(path), None)
    assert region_map.regions == (newer,)
    assert [entry.region_id for entry in region_map.skipped] == [3]
    assert skipped == []


def test_a_missing_region_map_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(RegionMapError, match=r"nowhere\.json"):
        load_region_map(str(tmp_path / "nowhere.json"), None)


def test_region_map_store_needs_a_store() -> None:
    with pytest.raises(UsageError, match=r"--region-map store .* specify --db"):
        load_region_map("store", None)
