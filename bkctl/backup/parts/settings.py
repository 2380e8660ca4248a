"""The settings that all parts of a backup have, as the first of them wrote them down."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.state import settings_digest
from bkctl.codec.json_struct import Count, Hex, convert
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backupmeta.names import PART_SETTING
from bkctl.repository.catalog.summary import parse_claim, settings_in
from bkctl.store.datadir.store_ident import has_plain_keys

_MAX_KEY = 32 << 10
_Text = Annotated[str, Meta(max_length=1024)]


class PartSettings(Struct, frozen=True):
    """What the parts were asked for; `all` is that as it was written down.

    Keys are raw user keys, `family` is the column family of raw ones and else empty.
    """

    cluster_id: Count
    start_ts: Count
    end_ts: Count
    start_key: Hex
    end_key: Hex
    mode: Literal["txn", "raw"]
    family: _Text = field(name="cf")
    codec: _Text = field(name="compression")
    base: _Text = ""
    allow_minority: bool = field(default=False, name="allow-minority")
    all: Mapping[str, Any] = {}

    @property
    def digest(self) -> str:
        """What stands for them in a part's state."""
        return settings_digest(self.all)

    @property
    def window(self) -> KeyRange:
        """The keys that the backup is limited to."""
        return KeyRange(self.start_key, self.end_key)

    @property
    def kind(self) -> str:
        return "incr" if self.start_ts else "raw" if self.mode == "raw" else "full"

    def has_plain_keys(self, api_version: int) -> bool:
        return has_plain_keys(self.mode == "raw", api_version)


def read_settings(parts_folder: PartsFolder) -> PartSettings:
    """Read them; UsageError where no backup of that name is to be sealed, CorruptionError."""
    backup_dir = parts_folder.backup_dir
    if backup_dir.is_complete():
        raise UsageError(f"{backup_dir.where} is complete; there is nothing to seal")
    claim = backup_dir.read_claim()
    if claim is None:
        raise UsageError(
            f"{backup_dir.where} was never begun; see what there is with bkctl list, and take its "
            "parts with bkctl backup --part"
        )
    if (parsed := parse_claim(claim)) is not None and parsed.is_deleted:
        raise UsageError(f"{backup_dir.where} is half deleted; let bkctl prune finish that")
    settings = settings_in(claim)
    if settings.get(PART_SETTING) is not True:
        raise UsageError(
            f"{backup_dir.where} was not begun in parts; take it up again with bkctl backup "
            "--resume, or leave it to bkctl prune"
        )
    try:
        return _parse(settings)
    except ValueError:
        raise CorruptionError(
            f"{backup_dir.where}: its settings (backup.lock) are damaged; take the parts again "
            "under another --name"
        ) from None


def _parse(settings: dict[str, Any]) -> PartSettings:
    found = convert({**settings, "all": settings}, PartSettings)
    if max(len(found.start_key), len(found.end_key)) > _MAX_KEY:
        raise ValueError("no key")
    if found.start_ts > found.end_ts or b"" < found.end_key <= found.start_key:
        raise ValueError("nothing is asked for")
    return found
