"""A store whose repository has encrypted backups with and without an HMAC."""

from __future__ import annotations

import copy
import json
import shutil

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.backup_dir.sealed_claim import open_claim
from tests.support.earlier_format import without_hmac
from tests.support.system.repositories import Site

KEY = "--crypter.method", "aes128-ctr", "--crypter.key", "11" * 16


class EncryptedSite(Site):
    def earlier_format(self, name, age, *options):
        """Take an encrypted backup with plaintext metadata and no HMAC, as 0.23 did."""
        with without_hmac():
            self.backup(name, age, *KEY, *options)
        lock, cipher = self.repo / name / "backup.lock", Cipher(KEY[1], bytes.fromhex(KEY[3]))
        claim = json.loads(open_claim(lock.read_bytes(), name, cipher))
        lock.write_text(json.dumps({k: v for k, v in claim.items() if k != "run_id"}))
        shutil.rmtree(self.repo / ".bkctl-cache", ignore_errors=True)

    def backup_with_lost_key(self, name, age, *options):
        """Take a backup that lacks the key of the newest one."""
        what = "--db", self.db, "--name", name, "--end-ts", self.ts(age), "--overrule", "lost-key"
        done = self.run("backup", *what, "--warnings-only", "--json", *options)
        assert done.code == 8, done.stderr
        return done

    def plant(self, name, age, *options):
        """Add a plaintext backup that was taken into another repository."""
        elsewhere = copy.copy(self)
        elsewhere.repo = self.repo.with_name("elsewhere")
        elsewhere.backup(name, age, *options)
        shutil.move(elsewhere.repo / name, self.repo / name)

    def replace_earlier_format(self, name, age):
        """Put another backup of the earlier format in the place of `name`."""
        shutil.rmtree(self.repo / name)
        self.add_earlier_format(name, age)

    def add_earlier_format(self, name, age):
        """Add a backup of the earlier format that was taken into another repository."""
        elsewhere = copy.copy(self)
        elsewhere.repo = self.repo.with_name(f"for-{name}-{age}")
        elsewhere.earlier_format(name, age)
        shutil.move(elsewhere.repo / name, self.repo / name)

    def scan(self, *args):
        return self.run("scan", *args, "--json", "--limit", 1, *KEY)

    def restore(self, *args):
        shutil.rmtree(target := self.repo.with_name("restored"), ignore_errors=True)
        return self.run("restore", *args, "--to", target, *KEY)

    def alter(self, name, file="backupmeta", at=40):
        data = bytearray((path := self.repo / name / file).read_bytes())
        data[at] ^= 1
        path.write_bytes(data)

    def pruned(self, *options):
        done = self.run("prune", "--dry-run", "--json", *options)
        assert done.code == 0, done.stderr
        return {each["name"] for each in done.document["backups"] if each["action"] == "remove"}
