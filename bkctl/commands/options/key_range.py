"""The options that say which keys are meant, and in which keyspace of API V2."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.parsing.keys import KeyFormat, is_named, parse_key
from bkctl.errors import UsageError
from bkctl.regions.keyspace import MAX_KEYSPACE_ID, keyspace_window

if TYPE_CHECKING:
    from bkctl.backup.model.request import WindowReader
    from bkctl.security import Tls
    from bkctl.tidb.schema.meta_reader import SchemaReader
    from bkctl.tidb.schema.named_keys import NamedKeys

_MAX_DIGITS = 20


class KeyOptions(OptionGroup, frozen=True):
    """Keys"""

    start_key: Annotated[
        str | None,
        option(
            "--start-key",
            metavar="KEY",
            help="The first raw user key, or as t100_r7 or shop.orders_r7; shop.orders alone is "
            "all of that table.",
        ),
    ] = None
    end_key: Annotated[
        str | None, option("--end-key", metavar="KEY", help="The raw user key to stop before.")
    ] = None
    key_format: Annotated[
        KeyFormat,
        option("--key-format", help="How both keys are written; escaped is like a\\x00b."),
    ] = KeyFormat.HEX

    def window(self) -> tuple[bytes, bytes]:
        """Both as raw user keys, empty for no bound; UsageError naming them."""
        return _checked(
            self._parse("--start-key", self.start_key), self._parse("--end-key", self.end_key)
        )

    @property
    def named(self) -> tuple[str, ...]:
        """The keys that are written by the names of tables, as in `shop.orders_r7`."""
        given = (text for text in (self.start_key, self.end_key) if text)
        return tuple(text.strip() for text in given if is_named(text, self.key_format))

    def window_by(self, names: NamedKeys) -> tuple[bytes, bytes]:
        """The `window` of keys of which some are `named`; a table by itself is all of it."""
        first = self._parse("--start-key", self.start_key, names)
        last = self._parse("--end-key", self.end_key, names)
        if self.end_key is None and self.start_key is not None:
            with _naming("--start-key"):
                first, last = names.whole(self.start_key.strip()) or (first, last)
        return _checked(first, last)

    def _parse(self, name: str, text: str | None, names: NamedKeys | None = None) -> bytes:
        with _naming(name):
            if names is not None and text and is_named(text, self.key_format):
                return names.key(text.strip())
            return parse_key(text or "", self.key_format)


@contextlib.contextmanager
def _naming(option_name: str) -> Iterator[None]:
    """Let errors say which option they are about."""
    try:
        yield
    except UsageError as e:
        raise UsageError(f"{option_name}: {e}") from None


def _checked(first: bytes, last: bytes) -> tuple[bytes, bytes]:
    if last and last <= first:
        raise UsageError(
            f"--end-key {last.hex().upper()} is not after --start-key "
            f"{first.hex().upper()}; ranges are [start, end)"
        )
    return first, last


class KeysOfKeyspace(KeyOptions, frozen=True):
    """Keys"""

    keyspace: Annotated[
        str | None,
        option(
            "--keyspace",
            metavar="ID|NAME",
            help="API V2: this keyspace; --start-key and --end-key are then keys in it. Names need "
            "--pd.",
        ),
    ] = None

    @property
    def has_name(self) -> bool:
        """Whether a keyspace is given by its name, which is looked up at PD."""
        return self.keyspace is not None and not _is_number(self.keyspace)

    def check_in_backup(self) -> None:
        """Raise UsageError where the keys or the keyspace cannot be those of a backup.

        Keys by the names of tables are found right or wrong once those are known.
        """
        if self.keyspace is not None:
            id_of_keyspace(self.keyspace, of_backup=True)
        if self.named:
            check_no_keyspace(self.keyspace)
        else:
            self.window()

    def window_of(self, pd: str | None, tls: Tls | None, *, is_raw: bool) -> tuple[bytes, bytes]:
        """The raw user keys from the first to the last, of the keyspace if one is given."""
        start, end = self.window()
        if self.keyspace is None:
            return start, end
        return keyspace_window(id_of_keyspace(self.keyspace, pd, tls), start, end, is_raw=is_raw)

    def window_reader(self, *, is_raw: bool) -> WindowReader | None:
        """What reads the window from a store's schemas, where keys are `named`; else None."""
        if not self.named:
            return None
        check_no_keyspace(self.keyspace)
        if is_raw:
            raise UsageError("--raw: raw pairs are in no tables; write keys in hexadecimal")

        def read(schemas: SchemaReader) -> tuple[bytes, bytes]:
            from bkctl.tidb.schema.named_keys import NamedKeys

            return self.window_by(NamedKeys.read(schemas, self.named))

        return read


def check_no_keyspace(keyspace: str | None) -> None:
    """Raise UsageError where a keyspace is given for a key that is written by a table's name."""
    if keyspace is not None:
        raise UsageError(
            "--keyspace: names of tables are not known in keyspaces; write the key as t100_r625"
        )


def id_of_keyspace(
    keyspace: str, pd: str | None = None, tls: Tls | None = None, *, of_backup: bool = False
) -> int:
    """The id that is given, or that PD tells of a name; UsageError.

    `of_backup`: a keyspace of a backup, of whose cluster there may be no PD any more.
    """
    if not _is_number(keyspace):
        if pd is None:
            asked = "" if of_backup else "--pd URL, or "
            raise UsageError(
                f"--keyspace {keyspace!a} is a name, which only PD knows; give {asked}the "
                "keyspace's id (pd-ctl keyspace show name NAME)"
            )
        from bkctl.regions.keyspace_names import fetch_keyspace_id

        return fetch_keyspace_id(pd, keyspace, tls)
    if len(keyspace) > _MAX_DIGITS or not 0 <= int(keyspace) <= MAX_KEYSPACE_ID:
        raise UsageError(
            f"--keyspace {keyspace[:_MAX_DIGITS]}: ids are from 0 to {MAX_KEYSPACE_ID}"
        )
    return int(keyspace)


def _is_number(keyspace: str) -> bool:
    return keyspace.removeprefix("-").isascii() and keyspace.removeprefix("-").isdigit()
