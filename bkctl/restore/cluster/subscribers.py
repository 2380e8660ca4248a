"""Finds a cluster's subscribers: log backup tasks and TiCDC changefeeds. Neither sees ingestion.

    /tidb/cdc/CLUSTER/NAMESPACE/changefeed/info/NAME     ChangeFeedInfo as JSON, in PD's etcd

A changefeed fails for good at a RENAME TABLE from a name that its filter excludes to one that it
selects. Source: TiCDC's cdc/puller/ddl_puller.go.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import msgspec
from msgspec import Struct

from bkctl.clients.etcd import read_pairs
from bkctl.clients.log_task import read_tasks
from bkctl.clients.pd import PdClient
from bkctl.keys import KeyRange, KeySet
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.table_filter import TableFilter

ALL_TABLES = KeySet.of([KeyRange(b"t", b"u")])
_INFO = re.compile(rb"(?!__backup__/)[^/]+/[^/]+/changefeed/info/(.+)")
_INFOS_PER_REQUEST = 16


class LogTask(Struct, frozen=True):
    """A br log backup task, and the `keys` that it records.

    If the task has a table filter, `keys` does not include tables created after the task.
    """

    label: str
    keys: KeySet = ALL_TABLES

    @property
    def remedy(self) -> str:
        """The advice to the user if this subscriber has missed ingested rows."""
        return "take a full backup when the restore has finished, as the log's new base"


class Changefeed(Struct, frozen=True):
    """A TiCDC changefeed that is running or can be resumed.

    - `tables`: its filter, or None if that is unknown.
    - `is_mirror`: whether it applies all events of its tables to a database. Otherwise, it can
      route or drop rows by their table's name, or skip a RENAME TABLE.
    - `may_skip_ddl`: whether it has event filters, or may have some.
    """

    label: str
    tables: TableFilter | None = None
    is_mirror: bool = False
    may_skip_ddl: bool = True

    @property
    def remedy(self) -> str:
        """The advice to the user if this subscriber has missed ingested rows."""
        return "restore the same data into its downstream too, before the application writes to it"

    def takes(self, name: TableName) -> bool:
        """Return whether the changefeed may replicate a table."""
        return self.tables is None or self.tables.takes(*name)

    def follows_rename(self, old: TableName, new: TableName) -> bool:
        """Return whether the changefeed handles a table that is loaded as `old` and renamed `new`.

        That is so if its downstream gets the same result as from loading the table as `new`.
        """
        taken = self.takes(old), self.takes(new)
        return not any(taken) or (all(taken) and self.is_mirror)


Subscriber = LogTask | Changefeed


class Subscribers(Struct, frozen=True):
    """The log backup tasks and TiCDC changefeeds of a cluster."""

    tasks: Sequence[LogTask]
    feeds: Sequence[Changefeed]

    def of_keys(self, keys: KeySet, names: Sequence[TableName] | None = None) -> list[Subscriber]:
        """Return the log backup tasks and changefeeds that capture writes to `keys`.

        `names` are the tables that these keys belong to, or None if they are unknown.
        """
        feeds = (e for e in self.feeds if names is None or any(map(e.takes, names)))
        return [*(e for e in self.tasks if e.keys & keys), *(feeds if keys & ALL_TABLES else ())]

    def of_new_table(self, name: TableName) -> list[Subscriber]:
        """Return the log backup tasks and changefeeds that would capture a new table `name`."""
        tasks = (each for each in self.tasks if not ALL_TABLES - each.keys)
        return [*tasks, *(each for each in self.feeds if each.takes(name))]


def describe_bypass(subscriber: Subscriber, what: str) -> str:
    """Return a warning that a log backup task or changefeed misses ingested data, with a remedy.

    `what` describes that data in the message.
    """
    return f"{subscriber.label} does not get {what}, because they are ingested; {subscriber.remedy}"


def find_subscribers(pd: PdClient) -> Subscribers:
    """Ask PD for the log backup tasks and changefeeds; raise ClusterError if it does not answer."""
    tasks = [
        LogTask(f"log backup task {name!a}", KeySet.of(KeyRange(*e) for e in own) or ALL_TABLES)
        for name, own in read_tasks(pd)
    ]
    return Subscribers(tasks, list(_changefeeds(pd)))


def unlisted_subscriber_warnings(found: Subscribers, gc_services: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each service that holds back GC, although etcd lists no task of it.

    The service may be idle, or of a release that keeps its tasks under other keys.
    """
    for prefix, kind, listed in (
        ("ticdc", "TiCDC changefeed", found.feeds),
        ("log-backup-coordinator", "log backup task", found.tasks),
    ):
        if not listed and any(each.startswith(prefix) for each in gc_services):
            yield (
                f"{prefix} holds back GC, but PD lists no {kind}, so bkctl assumes that there is "
                "none. If there is one, it does not get the ingested rows"
            )


class _Filter(Struct, frozen=True, rename="kebab"):
    rules: list[str] | None = None
    event_filters: list[object] | None = None


class _Config(Struct, frozen=True, rename="kebab"):
    case_sensitive: bool = False
    filter: _Filter = _Filter()


class _Info(Struct, frozen=True, rename="kebab"):
    state: str = ""
    sink_uri: str = ""
    config: _Config = _Config()


def _changefeeds(pd: PdClient) -> Iterator[Changefeed]:
    for key, value in read_pairs(pd, b"/tidb/cdc/", _INFOS_PER_REQUEST):
        if (found := _INFO.fullmatch(key)) is None:
            continue
        label = f"TiCDC changefeed {found[1].decode(errors='replace')!a}"
        try:
            info = msgspec.json.decode(value, type=_Info)
        except msgspec.DecodeError:
            yield Changefeed(label)
            continue
        if info.state in ("finished", "removed"):
            continue
        config = info.config
        if (tables := TableFilter.of_recorded(config.filter.rules or ["*.*"])) is None:
            yield Changefeed(label)
            continue
        is_database = info.sink_uri.lower().startswith(("mysql", "tidb"))
        tables = tables.case_sensitive() if config.case_sensitive else tables
        has_event_filters = bool(config.filter.event_filters)
        yield Changefeed(label, tables, is_database and not has_event_filters, has_event_filters)
