"""Write and read the RawKV pairs of a real cluster."""

from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.kv.reading import pairs_of, raw_pages


def write(client, changes):
    write_raw(client, "default", [RawChange(*change) for change in sorted(changes.items())])


def contents(client):
    return dict(pairs_of(raw_pages(client, "default", b"", b"")))
