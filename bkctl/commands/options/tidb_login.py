"""Declare the options for logging in to a TiDB server."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from bkctl.clients.sql import SqlServer
from bkctl.codec.text.saved_text import decode_text
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason
from bkctl.security import make_tls
from bkctl.ui.terminal import log

PASSWORD = "BKCTL_TIDB_PASSWORD"
_MAX_PASSWORD_BYTES = 4096


class TidbLogin(OptionGroup, frozen=True):
    """Connection to TiDB

    The user, password and TLS files for the server that --tidb names.
    """

    tidb_user: Annotated[
        str,
        option(
            "--tidb-user",
            metavar="NAME",
            help=(
                "User name for the --tidb connection. The password is read from the "
                f"environment variable {PASSWORD}."
            ),
        ),
    ] = "root"
    tidb_password_file: Annotated[
        Path | None,
        option(
            "--tidb-password-file",
            metavar="FILE",
            help="File that contains the password of --tidb-user.",
        ),
    ] = None
    tidb_ca: Annotated[
        Path | None,
        option(
            "--tidb-ca",
            metavar="FILE",
            help="CA certificate (PEM) for a TLS connection to --tidb.",
        ),
    ] = None
    tidb_cert: Annotated[
        Path | None,
        option(
            "--tidb-cert",
            metavar="FILE",
            help="Client certificate (PEM) for --tidb, if the user has REQUIRE X509.",
        ),
    ] = None
    tidb_key: Annotated[
        Path | None,
        option(
            "--tidb-key",
            metavar="FILE",
            help="Private key (PEM) of the client certificate in --tidb-cert.",
        ),
    ] = None

    def server(self, address: str, *, cluster_has_tls: bool = False) -> SqlServer:
        """Return the login settings for TiDB at `address`; raise UsageError if invalid."""
        tls = make_tls(self.tidb_ca, self.tidb_cert, self.tidb_key, "--tidb-")
        if tls is None and cluster_has_tls:
            log.warning(
                "tidb_tls",
                "the connection to TiDB is not verified, and may be unencrypted, because --ca "
                "applies only to PD and TiKV; specify --tidb-ca",
            )
        return SqlServer.at(address, self.tidb_user, self.password(), tls)

    def password(self) -> str:
        """Return the TiDB password from --tidb-password-file, or from the environment by default.

        Raise UsageError if the file cannot be read.
        """
        file = self.tidb_password_file
        if file is None:
            return os.environ.get(PASSWORD, "")
        try:
            return decode_text(read_small(file, _MAX_PASSWORD_BYTES, waits=True)).rstrip("\r\n")
        except (OSError, ValueError) as e:
            why = os_error_reason(e) if isinstance(e, OSError) else "the file is not valid text"
            raise UsageError(
                f"--tidb-password-file {file}: {why}; specify a readable text file that "
                "contains the TiDB password"
            ) from None
