"""Test how --topology brings bkctl to simulated SSH hosts, with a tiny stand-in single file."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import sys
from pathlib import Path

import pytest

from bkctl import __version__
from bkctl.errors import UsageError
from bkctl.remote.topology import deployment, installation, protocol
from bkctl.remote.topology import installation as single_files
from bkctl.remote.topology.installation import search_directories
from bkctl.remote.topology.login import Login
from bkctl.remote.topology.ssh import SshClient
from bkctl.remote.topology.topology_file import read_topology
from tests.support.console import bkctl
from tests.support.source.replicated_stores import END_TS, KEYS, make_stores
from tests.support.ssh_hosts import USER, SshHosts

GREET = """case $1 in --version) echo bkctl {version}; exit;; esac
echo; printf 'bkctl-worker: {{"cores":1,"load":0,"free_memory":1073741824,"port":1,'
echo '"missing_modules":[{missing}],"python":"python"}}'
exec cat >/dev/null
"""
UNPACK = """into=$BKCTL_UNPACK_DIR/{}-{}
mkdir -p "$into" && : >"$into/library"
"""


class Site:
    """One or more hosts without bkctl, and a directory with single files on this machine."""

    def __init__(self, hosts: SshHosts, folder: Path) -> None:
        self.hosts, self.folder, self.messages = hosts, folder, []
        self.root = hosts.home / ".cache" / "bkctl" / "remote"
        hosts.program.unlink()
        self.tool("uname", "echo x86_64")
        self.tool("getconf", "echo glibc 2.28")
        self.free_space(100 << 30)

    def tool(self, name, script):
        path = self.hosts.program.with_name(name)
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)

    def free_space(self, size, where="*", kind="xfs"):
        small = f"echo '1|{size}|{size}|{kind}'"
        large = f"echo '1|{1 << 40}|{1 << 40}|xfs'"
        script = f'case "$*" in -f{where}) {small};; -f*) {large};; *) exec /bin/stat "$@";; esac'
        self.tool("stat", script)

    def build(self, machine="x86_64", build="aa", version=__version__, script=None):
        header = f"# version={version}\n# machine={machine}\n# glibc=2.17\n# unpacked_size=1000\n"
        script = script or GREET.format(version=version, missing="")
        script = UNPACK.format(version, build) + script
        text = f"#!/bin/sh\n# bkctl as a single file\n{header}# build={build}\n{script}"
        path = self.folder / f"bkctl-{version}-{machine}"
        path.write_bytes(text.encode() + random.Random(1).randbytes(600_000))
        return path

    def copies(self, root=None):
        return sorted((root or self.root).glob("*/bkctl"))

    @contextlib.asynccontextmanager
    async def running(self, work_dir=None, **options):
        key, known = self.hosts.cluster_dir / "ssh" / "id_rsa", self.folder / "known"
        ssh = SshClient.load(Login(USER, key, known, accepts_new_hosts=True, **options))
        hosts = read_topology(str(self.hosts.cluster_dir)).hosts
        request = deployment.DeploymentRequest(hosts, ssh, (), None, {}, work_dir, None)
        sessions = [deployment._Session(host, request) for host in hosts]
        try:
            installer = installation.Installer(work_dir, self.messages.append)
            await deployment._prepare(sessions, installer)
            assert [session.failure for session in sessions] == [None] * len(hosts)
            yield
        finally:
            await asyncio.gather(*(session.close() for session in sessions))

    def run(self, **options):
        async def once():
            async with self.running(**options):
                pass

        self.messages.clear()
        asyncio.run(once())

    def refusal(self, **options):
        with pytest.raises(UsageError) as raised:
            self.run(**options)
        return str(raised.value)


@pytest.fixture
def site(tmp_path, monkeypatch):
    (folder := tmp_path / "files").mkdir()
    monkeypatch.setattr(single_files, "search_directories", lambda: [folder])
    monkeypatch.setattr(installation, "_TEMPORARY_DIRS", (str(tmp_path / "var"),))
    monkeypatch.setattr(Login, "programs", property(lambda login: (login.program or "bkctl",)))
    with SshHosts(tmp_path / "a home") as hosts:
        hosts.add([tmp_path / "it's $(no) \\c store"])
        yield Site(hosts, folder)


def test_the_file_is_copied_once_and_repaired(site, monkeypatch):
    monkeypatch.setattr(protocol, "HEARTBEAT_SECONDS", 0.005)
    content = site.build().read_bytes()
    site.run()
    (copy,) = site.copies()
    assert (copy.read_bytes(), len(site.messages)) == (content, 1)
    assert site.root.stat().st_mode & 0o777 == 0o700

    (left := copy.with_name("part.killed")).touch()
    site.run()
    assert (site.messages, left.exists()) == ([], False)

    for damaged in (content[:1000], content[:-1] + b"?"):
        copy.write_bytes(damaged)
        site.run()
        assert copy.read_bytes() == content
        assert "damaged" in site.messages[0]


def test_an_unchanged_copy_is_not_hashed_every_night(site):
    site.build()
    site.run()
    site.run()
    hashed, note = site.folder / "hashed", site.copies()[0].with_name("checked")
    site.tool("sha256sum", f"echo >>'{hashed}'; exec /usr/bin/sha256sum")
    site.run()
    assert not hashed.exists()

    for count, spoil in enumerate((note.unlink, lambda: note.write_text("torn")), 1):
        spoil()
        site.run()
        assert (len(hashed.read_text()), site.messages) == (count, [])


def test_an_old_copy_is_removed_only_when_no_run_uses_it(site):
    async def overlap():
        site.build(build="aa")
        async with site.running(), site.running():
            assert len(site.messages) == 1
            site.build(build="bb")
            async with site.running():
                assert len(site.copies()) == 2

    asyncio.run(overlap())
    site.run()
    assert [copy.parent.name for copy in site.copies()] == [f"{__version__}-x86_64-bb"]


def test_hosts_that_share_a_directory_install_at_once(site, tmp_path):
    content = site.build().read_bytes()
    for name in "ab":
        site.hosts.add([tmp_path / name])
    site.run()
    assert [copy.read_bytes() for copy in site.copies()] == [content]
    assert not list(site.root.rglob("part.*"))


def test_an_installation_is_preferred_if_it_is_complete(site):
    site.build()
    site.tool("bkctl", GREET.format(version=__version__, missing=""))
    site.run()
    assert not site.root.exists()

    site.tool("bkctl", GREET.format(version=__version__, missing='"botocore"'))
    assert "pip install botocore" in site.refusal(may_install=False)
    site.tool("bkctl", GREET.format(version="0.1.0", missing=""))
    assert "it has bkctl 0.1.0" in site.refusal(may_install=False)
    assert not site.root.exists()

    site.tool("bkctl", GREET.format(version=__version__, missing='"botocore"'))
    site.run()
    assert len(site.copies()) == 1


def test_each_architecture_gets_its_own_file(site):
    site.build()
    site.build("aarch64", version="0.1.0")
    site.tool("uname", "echo aarch64")
    assert "make single-file MACHINE=aarch64" in site.refusal()
    file = site.build("aarch64")
    file.chmod(0o666)
    assert "make single-file MACHINE=aarch64" in site.refusal()
    file.chmod(0o644)
    site.run()
    assert [copy.read_bytes() for copy in site.copies()] == [file.read_bytes()]


def test_the_running_file_and_those_beside_it_are_found(site, monkeypatch):
    beside = site.build("aarch64")
    running = site.build().rename(site.folder / "renamed")
    site.build(build="bb")
    monkeypatch.setattr(single_files, "search_directories", search_directories)
    monkeypatch.setattr(sys, "_xoptions", {"bkctl_file": str(running), "bkctl_build": "aa"})
    found = single_files.find_single_files()
    assert (found["x86_64"].path, found["aarch64"].path) == (running, beside)


@pytest.mark.parametrize(
    ("tool", "output", "cause"),
    [
        ("getconf", "glibc 2.5", "glibc 2.5 is too old"),
        ("getconf", "ldd (GNU libc) 2.12", "glibc 2.12 is too old"),
        ("getconf", "musl libc (x86_64)", "musl"),
        ("uname", "riscv64", "architecture, riscv64"),
    ],
)
def test_unsuitable_hosts_are_all_named_before_any_copy(site, tmp_path, tool, output, cause):
    site.build()
    site.hosts.add([tmp_path / "second"])
    site.tool(tool, f"echo '{output}'")
    message = site.refusal()
    assert message.startswith("each of the hosts")
    assert cause in message
    assert not site.root.exists()


def test_space_is_left_for_tikv(site, tmp_path):
    site.build()
    site.hosts.add([tmp_path])
    site.free_space(4 << 30)
    message = site.refusal()
    assert message.count("host 127") == 1
    assert "4096 MiB free, but bkctl needs 1 MiB and leaves 5120 MiB free for TiKV" in message
    assert "--work-dir" in message


@pytest.mark.thorough
@pytest.mark.parametrize("fault", ["full", "open to others", "a file", "quota", "noexec"])
def test_an_unusable_home_directory_is_passed_over(site, tmp_path, fault):
    site.build()
    site.root.parent.mkdir(parents=True)
    if fault == "full":
        site.free_space(1 << 20, "*.cache*")
    elif fault == "open to others":
        site.root.mkdir()
        site.root.chmod(0o777)
    elif fault == "a file":
        site.root.touch()
    elif fault == "noexec":
        site.tool("chmod", 'case "$*" in *.cache*) ;; *) exec /bin/chmod "$@";; esac')
    else:
        script = "*.cache*) echo 'cat: write error: Disk quota exceeded' >&2; exit 1"
        site.tool("cat", f'case $(readlink /proc/$$/fd/1) in {script};; esac; exec /bin/cat "$@"')
    site.run()
    assert len(list((tmp_path / "var").glob("bkctl-remote-*/*/bkctl"))) == 1
    assert not site.copies()
    assert not list(site.hosts.home.rglob("part.*"))
    site.run()
    assert not site.messages


def test_memory_is_used_only_as_the_work_directory(site, tmp_path):
    site.build()
    (site.hosts.home / ".cache").touch()
    site.free_space(100 << 30, kind="tmpfs")
    assert "memory from TiKV" in site.refusal()
    site.run(work_dir=tmp_path / "work")
    assert len(list((tmp_path / "work").glob("*/*/bkctl"))) == 1


def test_a_copy_that_arrives_changed_is_never_started(site, tmp_path):
    site.build()
    site.tool("head", 'case $1 in -c) /bin/head "$@" | tr a b;; *) exec /bin/head "$@";; esac')
    assert "wrong SHA-256" in site.refusal()
    assert not list(tmp_path.rglob("library")) + list(tmp_path.rglob("part.*"))


@pytest.mark.parametrize("shell", ["fish", "tcsh"])
def test_any_login_shell_serves(site, shell):
    site.hosts.shell = shutil.which(shell) or pytest.skip(f"{shell} is not installed")
    site.build()
    site.run()
    assert len(site.copies()) == 1


@pytest.mark.parametrize(
    ("allowed", "cause"),
    [("local", "remote port forwarding.*DisableForwarding"), ("remote", "local port.*PermitOpen")],
)
def test_the_refused_direction_of_tunnels_is_named(site, tmp_path, allowed, cause):
    site.build()
    site.hosts.add([tmp_path], allows_forwarding=allowed)
    with pytest.raises(UsageError, match=cause):
        site.run()
    assert not site.root.exists()


@pytest.mark.thorough
def test_one_command_backs_up_hosts_without_bkctl(site, tmp_path):
    site.hosts.stop(0)
    site.hosts.add(make_stores(tmp_path / "stores"))
    site.build(script=f'exec {sys.executable} -m bkctl "$@"\n')
    environment = {"HOME": str(site.hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
    command = ["backup", "--topology", "prod", "--ssh-accept-new", "--storage", tmp_path / "to"]
    (config := tmp_path / "bkctl.toml").write_text("no-remote-install = true\n")
    refused = bkctl(*command, env={**environment, "BKCTL_CONFIG": str(config)})
    assert refused.code == 2
    assert "omit --no-remote-install" in refused.stderr
    done = bkctl(*command, "--end-ts", END_TS, "--json", env=environment)
    assert (done.code, done.document["total_kvs"]) == (0, len(KEYS)), done.stderr
    assert f"copying bkctl {__version__}" in done.stderr
