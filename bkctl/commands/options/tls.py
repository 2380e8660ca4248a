"""The options that say how a living cluster is spoken to."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from bkctl import security
from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup


class TlsOptions(OptionGroup, frozen=True):
    """TLS to the cluster"""

    ca: Annotated[
        Path | None,
        option("--ca", metavar="FILE", help="TLS to the cluster: the CA's certificate, in PEM."),
    ] = None
    cert: Annotated[
        Path | None, option("--cert", metavar="FILE", help="TLS: the certificate to show, in PEM.")
    ] = None
    key: Annotated[
        Path | None, option("--key", metavar="FILE", help="TLS: the private key of --cert.")
    ] = None

    def make(self) -> security.Tls | None:
        """What they say, None for plain connections; UsageError."""
        return security.make_tls(self.ca, self.cert, self.key)
