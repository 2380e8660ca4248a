"""Test that secrets stay out of all output, and that a key is never given in vain."""

import json
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl import cli
from bkctl.commands.options.tidb_login import TidbLogin
from bkctl.repository.catalog import cache
from bkctl.repository.catalog.listing import read_catalog
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from tests.support.backup_schedule import Nights, at, chain_shows, store_shows
from tests.support.console import bkctl
from tests.support.earlier_format import without_hmac
from tests.support.stored_report import sealed

pytestmark = pytest.mark.usefixtures("one_process")
KEY = "5ec2e7" * 10 + "abcd"
CRYPTER = "--crypter.method", "aes256-ctr", "--crypter.key", KEY
# The scheme is unknown, so that no option makes a connection.
URL = f"s4://b?secret-access-key={KEY[:30]}"


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    made = Nights(tmp_path)
    made.put(b"a", 0.5)
    yield made
    made.store.close()


def night(minute, *more, storage="repo"):
    times = "--end-ts", at(minute), "--gc-safe-point", at(0), "--name", f"n{minute}"
    source = "--db", "store", "--region-map", "none"
    done = bkctl("backup", *source, *times, "--storage", storage, "--json", *more)
    assert done.code == 0, done.stderr
    return done.document


@pytest.mark.thorough
@pytest.mark.parametrize("secret", [URL, KEY])
@pytest.mark.parametrize("name", sorted(cli.COMMANDS.keys() - {"bench"}))
def test_secret_in_any_place_of_a_failing_command_is_masked(site, name, secret):
    options = {e.opts[0]: e for e in cli._command(name).params if e.opts[0].startswith("--")}
    usual = {"--log-file": "log", "--on-failure": "cat >hook", "--storage": "none", "--db": "none"}
    words = [word for each in usual.items() if each[0] in options for word in each]
    words += {"--json"} & options.keys()
    hosts = {"--pd", "--tidb"}
    # A row's key, or the name of a new directory, can have the form of an encryption key.
    data = {"--start-key", "--end-key", "--name", "--storage"} if secret == KEY else set()
    leaks = []
    for option in (
        "",
        *(e for e in sorted(options.keys() - hosts - data) if not options[e].is_flag),
    ):
        if not option and secret == KEY and name in ("get", "changes"):
            continue
        done = bkctl(name, *words, *filter(None, [option, secret]))
        text = done.stdout + done.stderr
        for file in filter(Path.exists, map(Path, ("log", "hook"))):
            text += file.read_text()
            file.unlink()
        if Path(KEY).is_file():  # An option such as --log-file has created it.
            Path(KEY).unlink()
        leaks += [(option, line) for line in text.splitlines() if KEY[:12] in line]
    assert not leaks


@pytest.mark.parametrize("words", ["restore --to", "backup --db", "backup --work-dir"])
def test_path_option_refuses_a_url(site, words):
    done = bkctl(*words.split(), "s3://bucket/out", "--storage", "repo")
    assert (done.code, Path("s3:").exists()) == (2, False)
    assert "not a URL" in done.stderr


def test_azure_credentials_count_as_secrets():
    url = "azblob://bucket?account-name=a&account-key=a&sas-token=b&encryption-key=" + "c" * 32
    assert parse_storage(url).secret_options == ["account-key", "encryption-key", "sas-token"]
    assert not parse_storage("gcs://bucket?credentials-file=/key.json").secret_options


@pytest.mark.parametrize("mode", [0o644, 0o640])
def test_key_in_a_readable_configuration_is_warned_of(site, mode):
    Path("bkctl.toml").write_text(f"[crypter]\nmethod = 'aes256-ctr'\nkey = '{KEY}'")
    Path("bkctl.toml").chmod(mode)
    assert ("chmod o=" in bkctl("list", "--storage", "store").stderr) == (mode == 0o644)


@pytest.mark.parametrize("has_tls", [False, True])
def test_unverified_tidb_beside_a_verified_cluster_is_warned_of(capsys, has_tls):
    TidbLogin().server("127.0.0.1:4000", cluster_has_tls=has_tls)
    assert ("--tidb-ca" in capsys.readouterr().err) == has_tls


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["verify", "status", "restore --to out", "scan"])
def test_plaintext_increment_is_refused_unless_a_release_can_have_written_it(site, command):
    with without_hmac():
        full = night(1, *CRYPTER)
    site.put(b"b", 1.5)
    night(1, storage="other")
    night(2, "--incremental", storage="other")
    report = Path(shutil.move("other/n2", "repo"), "report.json")
    report.write_text(sealed(json.loads(report.read_text()) | {"base_sha256": ""}))
    words = *command.split(), "--storage", "repo", *CRYPTER
    done = bkctl(*words)
    assert "n2 is not encrypted, although a key" in done.stderr
    assert done.code == 0
    shutil.rmtree("out", ignore_errors=True)
    named = {"base_sha256": full["backupmeta_sha256"]}
    report.write_text(sealed(json.loads(report.read_text()) | named))
    done = bkctl(*words)
    assert done.code == 5
    assert "although its base n1 is" in done.stdout + done.stderr


def test_verify_warns_of_plaintext_only_until_a_backup_has_used_the_key(site):
    verify = "verify", "--all", "--storage", "repo", "--warnings-only", *CRYPTER
    night(1)
    assert "n1 is not encrypted, although a key" in bkctl(*verify).stderr
    night(2, *CRYPTER)
    done = bkctl(*verify)
    assert (done.code, done.stdout + done.stderr) == (0, "")
    night(3, "--crypter.method", "plaintext")
    assert bkctl(*verify).code == 5


def test_encrypted_report_has_no_keys_of_locks(site):
    for key in (b"primary", b"secret"):
        site.store.must_prewrite_put(key, b"v", b"primary", at(0.6))
    site.store.must_commit(b"primary", at(0.6), at(0.7))
    (printed,) = night(1, *CRYPTER, "--resolve-locks")["decided_locks"]
    assert bytes.fromhex(printed["key"]) == b"secret"
    assert not json.loads(Path("repo/n1/report.json").read_text()).get("decided_locks")
    against = "--against", "store", "--region-map", "none"
    done = bkctl("verify", "--storage", "repo", *CRYPTER, *against)
    assert done.code == 0, done.stdout + done.stderr


def test_forged_cache_misleads_neither_a_restore_nor_prune(site, monkeypatch):
    monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    for minute in (1, 2, 3):
        site.put(b"k%d" % minute, minute - 0.1)
        night(minute, "--incremental")
    storage = LocalStorage(site.repository)
    first, _, last = read_catalog(storage).backups
    facts = replace(last.facts, base="n1", base_end_ts=at(1), base_sha256=first.facts.sha256)
    entry = cache.entry_name("n3", "summary")
    cache.write_entry(storage, entry, last.fingerprint, replace(last, facts=facts))
    assert len(read_catalog(storage, trusts_cache=True).resolve("n3")) == 2
    assert bkctl("prune", "--storage", "repo", "--keep-last", 1).code == 0
    assert bkctl("restore", "n3", "--storage", "repo", "--to", "out").code == 0
    assert store_shows(Path("out")) == site.shown("n3") == site.there
    hidden = replace(last, facts=replace(last.facts, is_partial=True))
    cache.write_entry(storage, entry, last.fingerprint, hidden)
    assert read_catalog(storage, trusts_cache=True).resolve()[-1].name == "n2"
    assert chain_shows(site.repository) == site.there
    assert bkctl("pin", "latest", "--storage", "repo").code == 0
    assert [each.marks.is_pinned for each in read_catalog(storage).backups] == [False, False, True]


def test_hook_gets_a_backup_name_that_has_the_form_of_a_key(site):
    night(1, "--name", name := KEY[:32])
    hook = "--on-success", "printf %s $BKCTL_BACKUP_NAME >hook"
    assert bkctl("verify", name, "--storage", "repo", *hook).code == 0
    assert Path("hook").read_text() == name
