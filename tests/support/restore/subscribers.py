"""Give a fake cluster a changefeed or a log task."""

import json

LOG = {b"/tidb/br-stream/info/pitr": b"", b"/tidb/br-stream/ranges/pitr/t": b"u"}
FEED = b"/tidb/cdc/default/default/changefeed/info/standby"


def feed(*rules, sink="mysql://standby", state="normal", events=None, exact_case=False, routes=()):
    config = {"filter": {"rules": rules, "event-filters": events}, "case-sensitive": exact_case}
    fields = "matcher", "target-schema", "target-table"
    config["sink"] = {"dispatchers": [dict(zip(fields, each, strict=True)) for each in routes]}
    return {FEED: json.dumps({"state": state, "sink-uri": sink, "config": config}).encode()}
