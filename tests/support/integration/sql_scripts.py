"""Commit transactions and run SQL files on a real cluster."""

import json
import shutil
import subprocess

import pytest


def commit(sql, statement):
    sql.run(statement)
    return json.loads(sql.run("SELECT @@tidb_last_txn_info")[0][0])["start_ts"]


def mysql_client():
    return shutil.which("mysql") or shutil.which("mariadb") or pytest.skip("no MySQL client")


def run_file(cluster, text, *options, user="root"):
    client = mysql_client()
    host, port = cluster.tidb.split(":")
    command = [client, "--no-defaults", "-h", host, "-P", port, "-u", user, *options]
    return subprocess.run(command, input=text, text=True, capture_output=True, check=False)
