"""`status` says how much of a log can go."""

import shlex

import pytest

from bkctl.storage.url import open_storage, parse_storage
from tests.storage.servers import s3_server
from tests.support.backup_schedule import Nights, at
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.thorough
@pytest.mark.parametrize("place", ["repo/log", "the log?%41"])
def test_the_log_is_kept_from_the_oldest_backup_that_it_continues(tmp_path, place):
    def advised():
        named = ("--log", tmp_path / place) * ("repo" not in place)
        words = "status", "--storage", site.repository, *named
        found = bkctl(*words, "--json").document["log_truncations"]
        assert all(each["command"] in bkctl(*words).stdout for each in found)
        assert all(each["storage"] == f"local://{tmp_path / place}" for each in found)
        for each in found:
            assert parse_storage(shlex.split(each["command"])[-1]).path == str(tmp_path / place)
        return [each["until_ts"] for each in found]

    site = Nights(tmp_path, incremental=False)
    site.put(b"a", 9000)
    site.put(b"a", 1)
    site.back_up("before", 100)
    LogWriter(tmp_path / place, at(150)).finish(at(450))
    site.back_up("after", 500)
    assert advised() == []
    for minute in (200, 300, 400):
        site.back_up(f"at{minute}", minute)
    site.store.close()
    assert advised() == [at(200)]
    assert bkctl("delete", "at200", "--storage", site.repository).code == 0
    assert advised() == [at(300)]
    for name in ("backupmeta", "report.json", "backup.lock"):
        (site.repository / "at400" / name).write_text("?")
    assert advised() == []


@pytest.mark.thorough
@pytest.mark.parametrize("place", ["repo/log", "repo"])
def test_the_command_for_a_bucket_names_the_log_with_the_options(tmp_path, place):
    site = Nights(tmp_path, incremental=False)
    site.put(b"a", 9000)
    site.put(b"a", 1)
    site.back_up("base", 200)
    site.store.close()
    LogWriter(tmp_path / place, at(150)).finish(at(450))
    with s3_server() as endpoint:
        options = f"access-key=hidden&endpoint={endpoint}&region=eu&secret-access-key=hidden"
        with open_storage(parse_storage(url := f"s3://bucket/repo?{options}")) as storage:
            for path in site.repository.rglob("*"):
                if path.is_file():
                    storage.write(str(path.relative_to(site.repository)), path.read_bytes())
        (found,) = bkctl("status", "--storage", url, "--json").document["log_truncations"]
    expected = f"s3://bucket/{place}?{options.replace('hidden', '***')}"
    assert (found["storage"], shlex.split(found["command"])[-1]) == (expected, expected)
    assert found["clean_up_command"] == f"{found['command']} --clean-up-compactions"


@pytest.mark.parametrize("doubt", ["key range", "missing file", "nested", "hidden", "running br"])
def test_nothing_is_advised_without_a_whole_base_or_beside_unknown_backups(tmp_path, doubt):
    site = Nights(tmp_path, incremental=False)
    site.put(b"a", 9000)
    site.put(b"a", 1)
    site.back_up("base", 300, end_key=b"b" * (doubt == "key range"))
    site.store.close()
    LogWriter(site.repository / "log", at(150)).finish(at(450))
    unknown = {
        "nested": "old/a/backupmeta",
        "hidden": ".a/backupmeta",
        "running br": "br/backup.lock",
    }
    if doubt in unknown:
        (path := site.repository / unknown[doubt]).parent.mkdir(parents=True)
        path.write_text("?")
    elif doubt == "missing file":
        min(site.repository.glob("base/*.sst")).unlink()
    assert bkctl("status", "--storage", site.repository, "--json").document["log_truncations"] == []
