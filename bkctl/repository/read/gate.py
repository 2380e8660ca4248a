"""Find what is recorded about a backup chain, and bring it to the verdict of a run.

Corrupt files need no gate, because every read checks them again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.repository.backup_dir.report import NoteKind
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.names import CHECKS_FOLDER
from bkctl.repository.catalog.adoption import Adoptions, describe_unauthenticated
from bkctl.repository.catalog.checks import FindingKind
from bkctl.repository.catalog.entries.adoption_id import adoption_id
from bkctl.repository.catalog.entries.file_stats import parse_origin
from bkctl.repository.catalog.latest import series_key
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain
from bkctl.repository.catalog.restorability.restore_checks import missing_data
from bkctl.storage.base import DeniedError, NotFoundError
from bkctl.storage.url import open_storage, split_url
from bkctl.verdict.decision import Verdict, is_doubt
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Message, Notice

if TYPE_CHECKING:
    from bkctl.repository.catalog.entries.summary import BackupSummary
    from bkctl.storage.url import StorageSpec


class ReadGate:
    """Admits the chains that one run reads, and keeps what its summary must say about them."""

    def __init__(self, verdict: Verdict | None = None) -> None:
        self.verdict = verdict or Verdict()
        self._authenticated: set[tuple[str, bytes]] = set()
        self._unauthenticated: dict[str, None] = {}
        self._renamed: dict[str, tuple[str, int]] = {}

    def authenticate(
        self, spec: StorageSpec, chain: LoadedChain, catalog: Catalog | None = None
    ) -> None:
        """Raise DamagedBackupError if the key rejects a chain; record what the summary must say.

        `admit` includes this. A run that shows data before it knows their keys calls it first.
        """
        chain.require_key()
        stored = _stored(chain)
        new = [
            e for e in stored if (e.backup_dir.where, e.stored.sha256) not in self._authenticated
        ]
        if not new or stored[0].backup_dir.storage.meta_cipher is None:
            return
        without_hmac = [each for each in new if each.stored.trust is not Trust.AUTHENTICATED]
        last, report = stored[-1], stored[-1].report
        renamed = (
            report if last not in without_hmac and report and report.name != last.name else None
        )
        is_own_url = not last.backup_dir.object_name("")
        if without_hmac or (renamed and is_own_url):
            catalog = catalog_of(spec, stored[0], catalog, is_needed=True)
            self.verdict.admit(objections(without_hmac, catalog.adoptions))
            if renamed and is_own_url:  # Otherwise the catalog has checked a name that was given.
                catalog.check_name(last.name, renamed.name)
        if renamed and last.stored.trust is Trust.AUTHENTICATED:
            self._renamed[last.name] = renamed.name, last.meta.end_version
        for each in new:
            if each in without_hmac or (each.report and each.report.has_unauthenticated_source):
                self._unauthenticated[each.name] = None
            if each not in without_hmac and each.report and each.report.is_salvaged:
                self.verdict.admit([Notice(Kind.LOST_REPORT, {"backup": each.name})])
            self._authenticated.add((each.backup_dir.where, each.stored.sha256))

    def admit(
        self,
        spec: StorageSpec,
        chain: LoadedChain,
        keys: KeySet,
        catalog: Catalog | None = None,
    ) -> None:
        """Raise WrongBackupError if a chain in `spec` has wrong data in `keys`; record doubts.

        `catalog` is that of `spec`, if it has been read.
        """
        self.authenticate(spec, chain, catalog)
        self.verdict.admit(findings_of(spec, chain, catalog), keys)
        for name, regions in minority_regions(chain, keys):
            if not self.verdict.minority:
                self.verdict.admit([Notice(Kind.NO_QUORUM, {"backup": name})])
            self.verdict.minority |= regions

    def note_choice(self, warnings: Iterable[Message]) -> None:
        """Admit the notices among the `warnings` about how a backup was chosen."""
        self.verdict.admit(each for each in warnings if isinstance(each, Notice) and is_doubt(each))

    def note_missing_writes(self, chain: LoadedChain, keys: KeySet) -> None:
        """Record a doubt if a chain, read as the cluster's state, may lack writes to `keys`."""
        is_continued = chain.is_temporary  # A log backup supplies the commits after the end.
        while chain.is_temporary:
            chain = chain.without_newest()
        newest, report = chain.backups[-1], chain.backups[-1].report
        if report is not None:
            notes = (
                report.noted(NoteKind.LATER_WRITES),
                "" if is_continued else report.later_commits,
            )
            values = ({"backup": newest.name, "note": each} for each in notes if each)
            self.verdict.admit(Notice(Kind.SLOW_CLOCK, each) for each in values)
        if report is not None and report.complete_through:
            return  # The summary and the coverage would cost requests.
        summary, coverage = chain.summary(newest), chain.coverage
        # The commands list uncertain keys themselves, and a minority has its own exit code.
        reports = (each.report for each in chain.backups if each.report)
        listed = KeySet.of(each.keys for own in reports for each in own.uncertain)
        unsure = (keys & coverage.complete_keys) - coverage.through.keys - listed
        if unsure and (missing := missing_data(summary)) and not any(minority_regions(chain, keys)):
            self.verdict.admit([Notice(Kind.MISSING_WRITES, {"missing": missing}, unsure)])

    def origin_fields(self) -> dict[str, object]:
        """Return the non-empty JSON fields `unauthenticated` and `renamed`."""
        renamed = [
            {"name": name, "published_as": original, "end_ts": end_ts}
            for name, (original, end_ts) in self._renamed.items()
        ]
        own = {"unauthenticated": list(self._unauthenticated), "renamed": renamed}
        return {name: each for name, each in own.items() if each}

    def origin_lines(self) -> Iterator[str]:
        """Yield the lines of a summary that say the same as `origin_fields`."""
        if self._unauthenticated:
            yield describe_unauthenticated(self._unauthenticated)
        for name, (original, end_ts) in self._renamed.items():
            yield f"backup {name} was published as {original}, and ends at {format_ts(end_ts)}"


def objections(backups: Iterable[LoadedBackup], adoptions: Adoptions) -> Iterator[Notice]:
    """Yield what the key has against `backups`, which have no HMAC."""
    for each in backups:
        sha256 = each.stored.sha256
        own_id = adoption_id(each.backup_dir, sha256)
        if found := adoptions.objection(each.name, sha256, own_id, is_plaintext=each.is_plaintext):
            yield found


def _stored(chain: LoadedChain) -> list[LoadedBackup]:
    return [each for each in chain.backups if not each.backup_dir.storage.is_overlay(each.name)]


def minority_regions(chain: LoadedChain, keys: KeySet) -> Iterator[tuple[str, set[int]]]:
    """Yield each backup whose Regions without a quorum still affect `keys`, with their IDs."""
    for number, backup in enumerate(chain.backups):
        if backup.report is None or not backup.report.minority:
            continue
        # Such a Region has no recovery point, until a later backup is compared with it.
        own = KeySet.of(each.keys for each in chain.links[number].covered if not each.through)
        if affected := (own & keys & chain.coverage.usable[number]) - chain.coverage.through.keys:
            ids, meeting, others = set(backup.report.minority), set[int](), set[int]()
            for file in backup.meta.files:
                if origin := parse_origin(file.name):
                    (meeting if affected.meets(file.keys) else others).add(origin.region_id)
            yield backup.name, (ids - (others - meeting)) or ids


def catalog_of(
    spec: StorageSpec, first: LoadedBackup, catalog: Catalog | None, *, is_needed: bool = False
) -> Catalog:
    """Return the catalog of a chain's repository, which is the parent of a backup's own URL.

    That parent is read only if it has findings, or if it `is_needed` for its other backups.
    """
    if not first.backup_dir.object_name("") and (split := split_url(spec))[1]:
        with open_storage(replace(split[0], overlay="")) as parent:
            try:
                if is_needed:
                    is_needed = len(parent.list_folders()) > 1
                else:
                    is_needed = next(parent.list(CHECKS_FOLDER), None) is not None
            except (DeniedError, NotFoundError):  # Access is often limited to the backup itself.
                is_needed = False
            if is_needed:
                return read_catalog(parent, trusts_cache=True, may_be_brief=True)
    if not first.backup_dir.object_name(""):  # Nothing is recorded at the URL of a backup.
        return catalog or Catalog.of(first.backup_dir.storage.url, ())
    storage = first.backup_dir.storage
    if catalog is None and set(storage.list_folders()) <= {first.name}:
        return Catalog.of(storage.url, ())  # There is neither a finding nor a later backup.
    return catalog or read_catalog(storage, trusts_cache=True, may_be_brief=True)


def findings_of(spec: StorageSpec, chain: LoadedChain, catalog: Catalog | None) -> list[Notice]:
    """Return what checks have recorded against a chain in `spec`, whose `catalog` may be known."""
    stored = _stored(chain)
    catalog = catalog_of(spec, stored[0], catalog)
    found: list[Notice] = []
    for number, backup in enumerate(stored):
        own = list(_recorded(backup.name, backup.stored.sha256, catalog, backup is stored[-1]))
        if (confirmed := backup.report and backup.report.confirmation) and confirmed.difference:
            own.insert(0, _difference(backup.name, confirmed.difference, confirmed.is_undecided))
        for each in own:
            # The keys that a later backup has in full are not read from this one.
            replaced = KeySet.of(k for e in chain.links[number + 1 :] for k in e.in_full.ranges)
            found.append(replace(each, keys=each.keys - replaced))
    found += _by_later_backup(stored[-1].name, [each.stored.sha256 for each in stored], catalog)
    return found and _with_alternative(found, chain.summary(stored[-1]), catalog)


def wrong_data_warnings(chosen: BackupSummary, catalog: Catalog) -> tuple[str, ...]:
    """Return the first of those findings, for a command that does not load the backup's chain."""
    chain, found = list(catalog.chains.ancestry(chosen)), list[Notice]()
    for each in chain:
        if each.facts.difference:
            found.append(_difference(each.name, each.facts.difference, each.facts.is_undecided))
        found += _recorded(each.name, each.facts.sha256, catalog, each is chosen)
    found += _by_later_backup(chosen.name, [each.facts.sha256 for each in chain], catalog)
    return tuple(map(str, found and _with_alternative(found[:1], chosen, catalog)))


def _difference(name: str, what: str, is_undecided: bool, keys: KeySet = ALL_KEYS) -> Notice:
    kind = Kind.UNDECIDED_DIFFERENCE if is_undecided else Kind.WRONG_DATA
    return Notice(kind, {"backup": name, "finding": what}, keys)


def _recorded(name: str, sha256: bytes, catalog: Catalog, is_newest: bool) -> Iterator[Notice]:
    """Yield the findings of the backup whose backupmeta has this hash, under any name."""
    for summary in (each for each in catalog.backups if each.facts.sha256 == sha256):
        if summary.name in catalog.suspects:
            yield Notice(Kind.UNREADABLE_FINDINGS, {"backup": name})
        for each in summary.findings:
            if each.kind is FindingKind.LOG and summary.facts.br_tables is not None:
                continue  # TiKV itself has written br's backup, so the log is what lacks data.
            if each.is_difference or (is_newest and each.kind is FindingKind.ROWS):
                is_undecided = each.is_undecided or each.kind is not FindingKind.STORE
                yield _difference(name, each.message, is_undecided, KeySet((each.keys,)))


def _by_later_backup(name: str, hashes: Sequence[bytes], catalog: Catalog) -> Iterator[Notice]:
    """Yield the doubt of a later backup about the chain whose backups have these `hashes`."""
    for later in (each for each in catalog.backups if each.facts.doubts_bases):
        line = [each.facts.sha256 in hashes for each in catalog.chains.ancestry(later)]
        if any(line) and not line[0]:
            yield Notice(Kind.CHAIN_DIFFERED, {"backup": name, "later": later.name})
            return


def _with_alternative(found: list[Notice], backup: BackupSummary, catalog: Catalog) -> list[Notice]:
    alternative = {"alternative": _alternative(backup, catalog)}
    return [replace(each, values={**each.values, **alternative}) for each in found]


def _alternative(backup: BackupSummary, catalog: Catalog) -> str:
    """Name the newest backup of the same data that has no finding."""
    chains, facts = catalog.chains, backup.facts
    clean = [
        each
        for each in catalog.backups
        if (each.facts.cluster_id, each.facts.mode) == (facts.cluster_id, facts.mode)
        and each.facts.sha256 != facts.sha256
        and (series_key(each) == series_key(backup) or each.facts.scope.is_unlimited)
        and each.facts.store_id in (None, facts.store_id)
        and not (each.is_clone or chains.problem(each) or chains.difference(each))
        and all(finding.kind is not FindingKind.ROWS for finding in each.findings)
    ]
    if (newest := chains.latest_of(clean)) is None:
        return "There is no other backup without a finding; take a new one if you can"
    earlier = chains.latest_of(each for each in clean if each.as_of <= backup.as_of)
    advice = f"The newest backup without a finding is {newest.name}"
    if earlier is None or earlier is newest:
        return advice
    return f"{advice}, and the newest earlier one is {earlier.name}"
