"""Parse backup.lock, which records who started a backup, when, and with which settings."""

from __future__ import annotations

import hashlib
import re
import sys
from collections.abc import Sequence
from functools import lru_cache
from itertools import islice
from typing import Any

from msgspec import Struct

from bkctl.codec.text.json_struct import decode
from bkctl.codec.text.json_text import loads
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backup_dir.sealed_claim import DELETED_FIELD
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING, PART_SETTING

# The longest strings in backup.lock are hexadecimal keys, and TiKV keys have at most 8 KiB.
_MAX_TEXT = 32 << 10
_MAX_STORES = 1000
_SITE = re.compile("[0-9]{1,20} [0-9a-f]{24}")
_TABLE_PREFIX = re.compile("74[0-9A-F]{16}")
_BEFORE_0_11 = re.compile(r"0\.(\d|10)\.")


class StoreSite(Struct, frozen=True):
    """Where a store was. `site` is a hash of its cluster ID, host, address and directory."""

    store_id: int
    site: str


class Claim(Struct, frozen=True):
    """The contents of backup.lock: who started the backup, when, and with which settings.

    Missing fields are empty, 0 or None.

    - `window`: the range of raw user keys that the backup was limited to.
    - `is_deleted`: deletion of the backup has started.
    - `is_of_several`: the backup covers several stores.
    - `is_parted`: the stores are backed up separately, on several machines.
    - `base`: the name of the backup that an incremental backup depends on.
    - `merged`: for a backup created by merging a chain, the name of the chain's last backup.
    - `filter_rules`: the rules of the backup's `--filter`.
    - `key_check`: a fingerprint of the encryption key.
    - `sites`: where the stores were.
    """

    host: str = ""
    pid: int = 0
    started_at: str = ""
    mode: str = ""
    start_ts: int | None = None
    end_ts: int | None = None
    store_id: int = 0
    cluster_id: int = 0
    window: KeyRange | None = None
    cf: str = ""
    is_deleted: bool = False
    is_of_several: bool = False
    is_parted: bool = False
    base: str = ""
    merged: str = ""
    filter_rules: tuple[str, ...] = ()
    key_check: str = ""
    sites: tuple[StoreSite, ...] = ()

    @property
    def tables(self) -> str:
        """The table filter as one string, which is empty without a filter."""
        return join_rules(self.filter_rules)


class _ClaimSettings(Struct, frozen=True):
    settings: dict[str, Any]


def settings_in(claim: bytes) -> dict[str, Any]:
    """Return the settings that a backup was started with, or an empty dict if they are invalid.

    `claim` is the contents of the backup's backup.lock file.
    """
    try:
        return decode(claim, _ClaimSettings).settings
    except ValueError:
        return {}


def parse_claim(data: bytes | None) -> Claim | None:
    """Parse the contents of backup.lock, which records who started a backup and how.

    Return None if `data` is None, and a Claim with only empty fields if it is invalid.
    """
    if data is None:
        return None
    try:
        fields = loads(data)
    except ValueError:
        return Claim()
    if not isinstance(fields, dict):
        return Claim()
    settings, version = fields.get("settings"), _text(fields, "bkctl")
    settings = _with_requested_range(settings, version) if isinstance(settings, dict) else {}
    try:
        window = KeyRange(
            bytes.fromhex(_text(settings, "start_key")), bytes.fromhex(_text(settings, "end_key"))
        )
    except ValueError:
        window = None
    return Claim(
        host=_text(fields, "host"),
        pid=_count(fields, "pid") or 0,
        started_at=_text(fields, "started_at"),
        mode=_text(settings, "mode"),
        start_ts=_count(settings, "start_ts"),
        end_ts=_count(settings, "end_ts"),
        store_id=_count(settings, "store_id") or 0,
        cluster_id=_count(settings, "cluster_id") or 0,
        window=window if "start_key" in settings else None,
        cf=_text(settings, "cf"),
        is_deleted=DELETED_FIELD in fields,
        is_of_several=settings.get("store_id") == 0 and bool(_count(settings, "cluster_id")),
        is_parted=settings.get(PART_SETTING) is True,
        base=_text(settings, "base"),
        merged=_text(settings, "merged_from"),
        filter_rules=normalized_rules(_rules(settings.get("filter"))),
        key_check=_text(settings, KEY_CHECK_SETTING),
        sites=_sites(fields.get("sites")),
    )


def _sites(recorded: object) -> tuple[StoreSite, ...]:
    """Parse an object of sites by store ID, without its invalid entries."""
    pairs = islice(recorded.items(), _MAX_STORES) if isinstance(recorded, dict) else ()
    return tuple(
        StoreSite(int(store), sys.intern(site))
        for store, site in pairs
        if isinstance(site, str) and _SITE.fullmatch(f"{store} {site}")
    )


def _with_requested_range(settings: dict[str, object], version: str) -> dict[str, object]:
    """Return a backup's recorded `settings`, with the key range corrected for old releases.

    `version` is the bkctl version that recorded them. With `--filter`, releases before 0.11.0
    recorded not the requested range, but the range from TiDB's meta keys to the last selected
    table, which changes with each new table. That range is kept if the filter came from a file:
    only the file's name was recorded, so the range is all that tells different rules apart.
    """
    rules = _rules(settings.get("filter"))
    is_narrowed = (
        rules
        and _BEFORE_0_11.match(version)
        and not any(rule.lstrip(" \t").startswith("@") for rule in rules)
        and settings.get("start_key") == "6D"
        and _TABLE_PREFIX.fullmatch(str(settings.get("end_key")))
    )
    return {**settings, **({"start_key": "", "end_key": ""} if is_narrowed else {})}


def _rules(texts: object) -> tuple[str, ...]:
    return tuple(map(str, texts)) if isinstance(texts, list) else ()


@lru_cache(maxsize=16)
def normalized_rules(rules: tuple[str, ...]) -> tuple[str, ...]:
    """Return table filter rules in canonical form; earlier releases recorded them as typed."""
    if not rules or sum(map(len, rules)) > _MAX_TEXT:
        return rules
    from bkctl.tidb.table_filter import TableFilter

    parsed = TableFilter.of_recorded(rules)
    return rules if parsed is None else parsed.recorded


def join_rules(rules: Sequence[str]) -> str:
    """Join the rules of a table filter into one string, which is hashed if it is very long."""
    text = " ".join(map(repr, rules))
    return text if len(text) <= _MAX_TEXT else hashlib.sha256(text.encode()).hexdigest()


def _text(fields: dict[str, object], name: str) -> str:
    """Return the JSON field `name` as a string, or "" if it is invalid.

    If the field is a list, its last item is used.
    """
    value = fields.get(name, "")
    if isinstance(value, list) and value:
        value = value[-1]
    is_fit = isinstance(value, str) and len(value) <= _MAX_TEXT and value.isprintable()
    return str(value) if is_fit else ""


def _count(fields: dict[str, object], name: str) -> int | None:
    value = fields.get(name)
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= MAX_TS:
        return value
    return None
