"""The Regions and key ranges with which TiKV's planning is compared."""

TIKV_REGIONS = [(b"", b"1"), (b"1", b"2"), (b"3", b"4"), (b"7", b"9"), (b"9", b"")]
TIKV_CASES: list[tuple[bytes, bytes, list[tuple[bytes, bytes]]]] = [
    (b"", b"1", [(b"", b"1")]),
    (b"", b"2", [(b"", b"1"), (b"1", b"2")]),
    (b"1", b"2", [(b"1", b"2")]),
    (b"1", b"3", [(b"1", b"2")]),
    (b"1", b"4", [(b"1", b"2"), (b"3", b"4")]),
    (b"4", b"6", []),
    (b"4", b"5", []),
    (b"2", b"7", [(b"3", b"4")]),
    (b"7", b"8", [(b"7", b"8")]),
    (b"3", b"", [(b"3", b"4"), (b"7", b"9"), (b"9", b"")]),
    (b"5", b"", [(b"7", b"9"), (b"9", b"")]),
    (b"7", b"", [(b"7", b"9"), (b"9", b"")]),
    (b"8", b"91", [(b"8", b"9"), (b"9", b"91")]),
    (b"8", b"", [(b"8", b"9"), (b"9", b"")]),
    (b"", b"", TIKV_REGIONS),
]
