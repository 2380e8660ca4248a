"""Declare the options that select a key range and an API V2 keyspace."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from msgspec.structs import replace

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.keys import KeyFormat, is_named, parse_key
from bkctl.commands.parsing.sizes_durations import naming_option
from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS
from bkctl.regions.keyspace import MAX_KEYSPACE_ID, keyspace_key_range
from bkctl.ui.terminal.human import format_names
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.repository.read.chain_reader import BackupChoice, ChainReader
    from bkctl.security import Tls
    from bkctl.source.model.request import WindowReader
    from bkctl.tidb.schema.meta_reader import SchemaReader
    from bkctl.tidb.schema.named_keys import NamedKeys

_MAX_DIGITS = 20


class KeyOptions(OptionGroup, frozen=True):
    """Key range

    The options that limit a command to the keys from --start-key up to --end-key.
    """

    start_key: Annotated[
        str | None,
        option(
            "--start-key",
            metavar="KEY",
            help=(
                "First key of the range (inclusive). Write a key without TiKV's memcomparable "
                "encoding (see --key-format), or a TiDB key such as t100_r7 (row 7 of table 100) "
                "or shop.orders_r7. A table name alone, such as shop.orders, selects the entire "
                "table."
            ),
        ),
    ] = None
    end_key: Annotated[
        str | None,
        option(
            "--end-key",
            metavar="KEY",
            help="Key at which the range ends (exclusive). Same format as --start-key.",
        ),
    ] = None
    key_format: Annotated[
        KeyFormat,
        option(
            "--key-format",
            help=(
                "Format of --start-key and --end-key. The formats are hex (hexadecimal), "
                "escaped (text such as a\\x00b), raw (literal text) and table (a TiDB key "
                "such as t100_r7)."
            ),
        ),
    ] = KeyFormat.HEX

    def window(self) -> tuple[bytes, bytes]:
        """Parse --start-key and --end-key into unencoded user keys.

        An empty key means that the range is unbounded on that side. Raise UsageError, naming the
        option, for an invalid key or range.
        """
        return _checked(
            self._parse("--start-key", self.start_key), self._parse("--end-key", self.end_key)
        )

    @property
    def named(self) -> tuple[str, ...]:
        """The --start-key and --end-key values that name a table, like `shop.orders_r7`."""
        given = (text for text in (self.start_key, self.end_key) if text)
        return tuple(text.strip() for text in given if is_named(text, self.key_format))

    def resolve_named_range(self, names: NamedKeys) -> tuple[bytes, bytes]:
        """Parse --start-key and --end-key, which may contain TiDB table names, into unencoded keys.

        `names` converts a key such as `shop.orders_r7` into bytes. A table name alone as the start
        key, without an end key, selects the entire table.
        """
        first = self._parse("--start-key", self.start_key, names)
        last = self._parse("--end-key", self.end_key, names)
        if self.end_key is None and self.start_key is not None:
            with naming_option("--start-key"):
                first, last = names.key_range(self.start_key.strip()) or (first, last)
        return _checked(first, last)

    def _parse(self, name: str, text: str | None, names: NamedKeys | None = None) -> bytes:
        with naming_option(name):
            if names is not None and text and is_named(text, self.key_format):
                return names.key(text.strip())
            return parse_key(text or "", self.key_format)


def _checked(first: bytes, last: bytes) -> tuple[bytes, bytes]:
    if last and last <= first:
        raise UsageError(
            f"--end-key {private(last.hex().upper())} is not after --start-key "
            f"{private(first.hex().upper())}, so the key range is empty; the end key is exclusive, "
            "so specify a later --end-key"
        )
    return first, last


class KeysOfKeyspace(KeyOptions, frozen=True):
    """Key range

    The --start-key and --end-key options, together with --keyspace for API V2.
    """

    keyspace: Annotated[
        str | None,
        option(
            "--keyspace",
            metavar="ID|NAME",
            help=(
                "Use only the keys in this API V2 keyspace. Write --start-key and --end-key "
                "without the keyspace prefix. A name is looked up in the backup that is read, or "
                "else requires --pd."
            ),
        ),
    ] = None

    @property
    def has_name(self) -> bool:
        """Whether the keyspace is specified by name, which requires a lookup."""
        return self.keyspace is not None and not _is_number(self.keyspace)

    def check_in_backup(self) -> None:
        """Validate --start-key, --end-key and --keyspace for a command that reads a backup.

        Raise UsageError if one is invalid. Keys that contain table names are validated later, once
        the table schemas are loaded.
        """
        if self.keyspace is not None and not self.has_name:
            resolve_keyspace_id(self.keyspace)
        if self.named:
            check_no_keyspace(self.keyspace)
        else:
            self.window()

    def resolved_in(self, backup: BackupChoice) -> KeysOfKeyspace:
        """Return the options with a keyspace name replaced by the ID that `backup` records."""
        if self.keyspace is None or not self.has_name:
            return self
        from bkctl.storage.url import open_storage

        with open_storage(backup.storage) as storage:
            number = recorded_keyspace_id(self.keyspace, backup.open(storage))
        return replace(self, keyspace=str(number))

    def window_among(self, names: NamedKeys) -> tuple[bytes, bytes]:
        """Return the (start, end) keys that the options select, for transactional data.

        `names` resolves the table names in --start-key and --end-key.
        """
        if self.named:
            return self.resolve_named_range(names)
        return self.window_of(None, None, is_raw=False)

    def window_of(self, pd: str | None, tls: Tls | None, *, is_raw: bool) -> tuple[bytes, bytes]:
        """Parse --start-key and --end-key into unencoded keys, with the prefix of any --keyspace.

        `pd` and `tls` are used to look up a keyspace name in PD. `is_raw` selects the RawKV prefix
        instead of the transactional one.
        """
        start, end = self.window()
        if self.keyspace is None:
            return start, end
        return keyspace_key_range(
            resolve_keyspace_id(self.keyspace, pd, tls), start, end, is_raw=is_raw
        )

    def window_reader(self, *, is_raw: bool) -> WindowReader | None:
        """Return a function that turns table names in --start-key and --end-key into a key range.

        The function looks the names up in a store's table schemas. Return None if neither key
        contains a table name.
        """
        if not self.named:
            return None
        check_no_keyspace(self.keyspace)
        if is_raw:
            raise UsageError(
                "--raw cannot be used with table names, because RawKV data has no tables. "
                "Write the keys in hexadecimal"
            )

        def read(schemas: SchemaReader) -> tuple[bytes, bytes]:
            from bkctl.tidb.schema.named_keys import NamedKeys

            return self.resolve_named_range(NamedKeys.read(schemas, self.named))

        return read


def check_no_keyspace(keyspace: str | None) -> None:
    """Raise UsageError if --keyspace is set, because it cannot be used with table names in keys."""
    if keyspace is not None:
        raise UsageError(
            "--keyspace: table names cannot be resolved in a keyspace. Write the key with the "
            "table ID, such as t100_r625"
        )


def resolve_keyspace_id(keyspace: str, pd: str | None = None, tls: Tls | None = None) -> int:
    """Convert the value of --keyspace, an ID or a name, into a keyspace ID.

    A name is looked up in PD. Raise UsageError if the value is invalid.
    """
    if not _is_number(keyspace):
        if pd is None:
            raise UsageError(
                f"--keyspace {keyspace!a} is a name, which only PD can resolve; specify "
                "--pd URL, or the keyspace ID (see pd-ctl keyspace show name NAME)"
            )
        from bkctl.clients.pd_http.keyspace_names import fetch_keyspace_id

        return fetch_keyspace_id(pd, keyspace, tls)
    if len(keyspace) > _MAX_DIGITS or not 0 <= int(keyspace) <= MAX_KEYSPACE_ID:
        raise UsageError(
            f"--keyspace {keyspace[:_MAX_DIGITS]}: a keyspace ID must be from 0 to "
            f"{MAX_KEYSPACE_ID}"
        )
    return int(keyspace)


def recorded_keyspace_id(keyspace: str, reader: ChainReader) -> int:
    """Convert the value of --keyspace into an ID in a backup chain, or raise UsageError.

    No PD is asked, because the name can have another ID there.
    """
    if _is_number(keyspace):
        return resolve_keyspace_id(keyspace)
    chain, where = reader.chain, f"--keyspace {keyspace!a}: backup {reader.backups[-1]}"
    if not chain.keyspaces:
        raise UsageError(
            f"{where} records no keyspace names; specify the ID that the keyspace had in the "
            "backed-up cluster"
        )
    ids = {each.name: each.id for each in chain.keyspaces_within(ALL_KEYS)}
    if keyspace not in ids:
        raise UsageError(
            f"{where} has no keyspace of that name (it has {format_names(list(ids))}); specify "
            "another name, an ID or another backup"
        )
    return ids[keyspace]


def _is_number(keyspace: str) -> bool:
    return keyspace.removeprefix("-").isascii() and keyspace.removeprefix("-").isdigit()
