"""Fixtures for the tests of storage backends."""

import socket

import pytest


@pytest.fixture
def no_host_names(monkeypatch):
    """Fail every lookup of a host name, without a request to a name server."""

    def refuse(*arguments, **options):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
