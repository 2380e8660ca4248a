"""Back up the tables of a real cluster, and restore them beside the live ones."""

import json

import pytest

from tests.integration.cluster import Cluster, Settings
from tests.integration.tools import bkctl, run_bkctl


@pytest.fixture(scope="module")
def cluster(release, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("live"), release, Settings()) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def sql(cluster):
    with cluster.sql() as sql:
        sql.run("DROP DATABASE IF EXISTS shop")
        sql.run("CREATE DATABASE shop")
        sql.run("USE shop")
        yield sql


def back_up(cluster, repository, *options):
    bkctl("backup", *cluster.db_options, "--pd", cluster.pd, "--storage", repository, *options)


def restore_options(cluster, repository, table):
    target = "--pd", cluster.pd, "--tidb", cluster.tidb
    return "restore", "--storage", repository, *target, "--filter", f"shop.{table}", "--json"


def restore(cluster, repository, table, *options, code=0):
    done = run_bkctl(*restore_options(cluster, repository, table), *options, exit_code=code)
    return json.loads(done.stdout), done.stderr
