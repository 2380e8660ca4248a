"""Describe on which machines a backup's files were read."""

from __future__ import annotations

from msgspec import Struct


class ReadPlace(Struct, frozen=True):
    """The `hosts` that have read files, and the `reason` why this machine has, if it has."""

    hosts: tuple[str, ...] = ()
    reason: str = ""
