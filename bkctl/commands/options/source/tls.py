"""Declare the TLS options for connections to PD and TiKV."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from bkctl import security
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup


class TlsOptions(OptionGroup, frozen=True):
    """TLS to the cluster

    The options that name the certificate and key files for TLS connections to PD and TiKV.
    """

    ca: Annotated[
        Path | None,
        option(
            "--ca", metavar="FILE", help="CA certificate (PEM) for TLS connections to PD and TiKV."
        ),
    ] = None
    cert: Annotated[
        Path | None,
        option(
            "--cert",
            metavar="FILE",
            help="Client certificate (PEM) for TLS connections to PD and TiKV.",
        ),
    ] = None
    key: Annotated[
        Path | None,
        option(
            "--key",
            metavar="FILE",
            help="Private key (PEM) of the TLS client certificate in --cert.",
        ),
    ] = None

    def make(self) -> security.Tls | None:
        """Return the TLS settings, or None without TLS. Raise UsageError for unusable files."""
        return security.make_tls(self.ca, self.cert, self.key)
