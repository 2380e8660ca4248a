"""Declare --before-drop, which selects the last moment before a DROP or TRUNCATE."""

from __future__ import annotations

from typing import Annotated

import typer

from bkctl.commands.framework.declare import only_if_given

BeforeDrop = Annotated[
    bool,
    typer.Option(
        "--before-drop",
        callback=only_if_given,
        help=(
            "Use the last moment before the newest DROP or TRUNCATE of the selected tables or "
            "partitions: from --log, or else from the newest backup that has them. If several "
            "statements may be meant, bkctl prints the --at that selects each. This option is "
            "read only from the command line."
        ),
    ),
]
