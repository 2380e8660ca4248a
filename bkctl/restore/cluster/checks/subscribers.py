"""Finds a cluster's subscribers: log backup tasks and TiCDC changefeeds. Neither sees ingestion.

    /tidb/cdc/CLUSTER/NAMESPACE/changefeed/info/NAME     ChangeFeedInfo as JSON, in PD's etcd
    /tikv/cdc/changefeed/info/NAME                       the same of TiKV-CDC, for RawKV data

A changefeed fails for good at a RENAME TABLE from a name that its filter excludes to one that it
selects. Since 8.5.7, it can also route a table to another name, by the first rule that matches, and
rewrites both names of a RENAME. Source: TiCDC's cdc/puller/ddl_puller.go and pkg/routing/router.go.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from itertools import starmap

import msgspec
from msgspec import Struct

from bkctl.clients.etcd.keys import read_pairs
from bkctl.clients.etcd.log_task import TaskInfo, read_tasks
from bkctl.clients.pd import PdClient
from bkctl.keys import KeyRange, KeySet
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.table_filter import TableFilter

ALL_TABLES = KeySet.of([KeyRange(b"t", b"u")])
_INFO = re.compile(rb"(?!__backup__/)[^/]+/[^/]+/changefeed/info/(.+)")
_META = re.compile(rb"[^/]+/__cdc_meta__/")
_INFOS_PER_REQUEST = 16
_LONGEST_NAME = 64


class LogTask(Struct, frozen=True):
    """A br log backup task, and the `keys` that it records.

    If the task has a table filter, `keys` does not include tables created after the task.
    """

    label: str
    keys: KeySet = ALL_TABLES
    info: TaskInfo = TaskInfo()

    @property
    def id(self) -> str:
        """A text that differs from that of every earlier and later task."""
        return hashlib.sha256(msgspec.json.encode(self.info)).hexdigest()[:16]

    @property
    def remedy(self) -> str:
        """The advice to the user if this subscriber has missed ingested rows."""
        return "take a full backup when the restore has finished, as the log's new base"


class Route(Struct, frozen=True):
    """A rule that gives `tables` other names downstream, from `{schema}` and `{table}`."""

    tables: TableFilter
    schema: str
    table: str

    def keeps_apart(self, old: TableName) -> bool:
        """Return whether the table `old` gets a valid name of its own, in its final database."""
        name = (self.table or "{table}").replace("{schema}", old[0])
        fits = len(name.replace("{table}", old[1])) <= _LONGEST_NAME
        return fits and "{table}" in name and "{table}" not in self.schema


class Changefeed(Struct, frozen=True):
    """A TiCDC changefeed that is running or can be resumed.

    - `tables`: its filter, or None if that is unknown.
    - `is_mirror`: whether it applies all events of its tables to a database. Otherwise, it can
      route or drop rows by their table's name, or skip a RENAME TABLE.
    - `may_skip_ddl`: whether it has event filters, or may have some.
    - `routes`: its rules for table routing, in order.
    """

    label: str
    tables: TableFilter | None = None
    is_mirror: bool = False
    may_skip_ddl: bool = True
    routes: tuple[Route, ...] = ()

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
        first, second = (
            next((e for e in self.routes if e.tables.takes(*n)), None) for n in (old, new)
        )
        is_routed_alike = first is second and (first is None or first.keeps_apart(old))
        return not any(taken) or (all(taken) and self.is_mirror and is_routed_alike)


Subscriber = LogTask | Changefeed


class Subscribers(Struct, frozen=True):
    """The log backup tasks and TiCDC changefeeds of a cluster.

    `has_ticdc` says whether etcd has keys of TiCDC in the known layout, as an idle TiCDC has too.
    """

    tasks: Sequence[LogTask]
    feeds: Sequence[Changefeed]
    has_ticdc: bool = False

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
        LogTask(f"log backup task {e.name!a}", KeySet.of(starmap(KeyRange, own)) or ALL_TABLES, e)
        for e, own in read_tasks(pd)
    ]
    feeds, has_ticdc = list[Changefeed](), False
    for key, value in read_pairs(pd, b"/tidb/cdc/", _INFOS_PER_REQUEST):
        found = _INFO.fullmatch(key)
        has_ticdc |= bool(found or _META.match(key))
        if found and (feed := _changefeed("TiCDC", found[1], value)):
            feeds.append(feed)
    return Subscribers(tasks, feeds, has_ticdc)


def find_raw_changefeeds(pd: PdClient) -> Iterator[Changefeed]:
    """Yield the changefeeds of TiKV-CDC, which are taken to replicate all RawKV data."""
    for name, value in read_pairs(pd, b"/tikv/cdc/changefeed/info/", _INFOS_PER_REQUEST):
        if feed := _changefeed("TiKV-CDC", name, value):
            yield feed


class _Filter(Struct, frozen=True, rename="kebab"):
    rules: list[str] | None = None
    event_filters: list[object] | None = None


class _Dispatcher(Struct, frozen=True, rename="kebab"):
    matcher: list[str] | None = None
    target_schema: str = ""
    target_table: str = ""


class _Sink(Struct, frozen=True):
    dispatchers: list[_Dispatcher] | None = None


class _Config(Struct, frozen=True, rename="kebab"):
    sink: _Sink | None = None
    case_sensitive: bool = False
    filter: _Filter = _Filter()


class _Info(Struct, frozen=True, rename="kebab"):
    state: str = ""
    sink_uri: str = ""
    config: _Config = _Config()


def _changefeed(tool: str, name: bytes, stored: bytes) -> Changefeed | None:
    """Return the changefeed with this ChangeFeedInfo, or None if it has ended."""
    label = f"{tool} changefeed {name.decode(errors='replace')!a}"
    try:
        info = msgspec.json.decode(stored, type=_Info)
    except msgspec.DecodeError:
        return Changefeed(label)
    if info.state in ("finished", "removed"):
        return None
    config = info.config
    tables = _filter_of(config.filter.rules or ["*.*"], config)
    if tables is None:
        return Changefeed(label)
    rules = (config.sink and config.sink.dispatchers) or ()
    routing = [each for each in rules if each.target_schema or each.target_table]
    routes = tuple(
        Route(own, each.target_schema, each.target_table)
        for each in routing
        if (own := _filter_of(each.matcher or [], config)) is not None
    )
    is_database = info.sink_uri.lower().startswith(("mysql", "tidb"))
    has_event_filters = bool(config.filter.event_filters)
    is_mirror = is_database and not has_event_filters and len(routes) == len(routing)
    return Changefeed(label, tables, is_mirror, has_event_filters, routes)


def _filter_of(rules: list[str], config: _Config) -> TableFilter | None:
    tables = TableFilter.of_recorded(rules)
    return tables.case_sensitive() if tables is not None and config.case_sensitive else tables
