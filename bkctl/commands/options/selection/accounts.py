"""Declare --accounts, which selects TiDB's users and roles."""

from __future__ import annotations

from typing import Annotated

import typer

from bkctl.commands.framework.declare import only_if_given

# A configured value would turn every export or restore of tables into one of accounts.
Accounts = Annotated[
    list[str] | None,
    typer.Option(
        "--accounts",
        metavar="NAME@HOST",
        callback=only_if_given,
        help=(
            "Select TiDB's users that match this pattern, such as 'app_*@*', with their "
            "privileges, roles and resource groups. The wildcards are * and ?, so 'app@%' is one "
            "account. '!root@*' excludes accounts. If the option is repeated, the last matching "
            "pattern wins."
        ),
    ),
]
