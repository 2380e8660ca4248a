"""Faults of a real cluster. Each of `FAULTS` lasts for about the given seconds, and then heals."""

import os
import shutil
import signal
import time
from itertools import pairwise

import pytest

CAN_PARTITION = os.geteuid() == 0 and shutil.which("nft") is not None
needs_firewall = pytest.mark.skipif(not CAN_PARTITION, reason="needs root and nft")


def move_leaders(cluster, name, only=None):
    target = cluster.store_id(name)
    # On a busy machine, PD can mark the store as slow, and then moves no leader to it.
    cluster.remove_scheduler("evict-slow-store-scheduler")

    def are_moved():
        left = {e["id"] for e in regions_of(cluster) if e["leader"].get("store_id") != target}
        for each in (left := left.intersection(only or left)):
            operator = {"name": "transfer-leader", "region_id": each, "to_store_id": target}
            cluster.tell_pd("operators", operator)
        return not left

    cluster.wait_for("the leaders to move", are_moved)


def regions_of(cluster):
    listed = (cluster.ask_pd("regions") or {}).get("regions", ())
    return sorted(listed, key=lambda each: each["start_key"])


def watch(cluster, seconds, is_over=lambda: False):
    """Check the servers for a while, or until `is_over`."""
    until = time.monotonic() + seconds
    cluster.wait_for("the end of a fault", lambda: is_over() or time.monotonic() >= until)


def freeze(cluster, rng, seconds):
    cluster.send_signal(name := rng.choice(cluster.store_names), signal.SIGSTOP)
    try:
        watch(cluster, seconds)
    finally:
        cluster.send_signal(name, signal.SIGCONT)


def kill(cluster, rng, seconds):
    cluster.kill([rng.choice(cluster.store_names)])
    watch(cluster, seconds)
    cluster.start(tidb=False, replicated=False)


def cut(cluster, rng, seconds):
    name = rng.choice(cluster.store_names)
    with cluster.partition(name, resets=False, clients=rng.random() < 0.5):
        watch(cluster, seconds)


def reset(cluster, rng, seconds):
    """Drop a store's packets, and then reset its connections, which loses the queued messages."""
    name, clients = rng.choice(cluster.store_names), rng.random() < 0.5
    with cluster.partition(name, resets=False, clients=clients):
        watch(cluster, seconds / 2)
        with cluster.partition(name, clients=clients):
            watch(cluster, seconds / 2)


def elect(cluster, rng, seconds):
    cluster.kill([cluster.ask_pd("leader")["name"]])
    watch(cluster, seconds)
    cluster.start_pd()


def split(cluster, rng, seconds):
    for regions in _each_second(cluster, seconds):
        region = rng.choice(regions)
        cluster.tell_pd(
            "operators", {"name": "split-region", "region_id": region, "policy": "scan"}
        )


def merge(cluster, rng, seconds):
    for regions in _each_second(cluster, seconds):
        if len(regions) > 4:
            source, target = rng.sample(rng.choice(list(pairwise(regions))), 2)
            ids = {"source_region_id": source, "target_region_id": target}
            cluster.tell_pd("operators", {"name": "merge-region", **ids})


def move(cluster, rng, seconds):
    """Remove replicas, which PD then adds again as new peers, from Raft snapshots."""
    store_id = cluster.store_id(rng.choice(cluster.store_names))
    for regions in _each_second(cluster, seconds):
        replica = {"region_id": rng.choice(regions), "store_id": store_id}
        cluster.tell_pd("operators", {"name": "remove-peer", **replica})


def _each_second(cluster, seconds):
    """Yield the IDs of the Regions of the newest tables, in key order."""
    for _ in range(round(seconds)):
        # TiDB's tables of DDL jobs have the highest possible IDs.
        tables = (e["id"] for e in regions_of(cluster) if "74" < e["start_key"] < "748000FF")
        if regions := list(tables)[-12:]:
            yield regions
        watch(cluster, 1)


FAULTS = freeze, kill, cut, reset, elect, split, merge, move
