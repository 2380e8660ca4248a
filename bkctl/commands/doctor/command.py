"""`bkctl doctor`: examines stores, and prints the backup command that saves the most data."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import typer
from msgspec import Struct
from msgspec.structs import replace

from bkctl.commands.backup.executors import Executors
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.doctor.command_line import (
    backup_arguments,
    backup_options,
    export_arguments,
    new_directory,
    through_pd,
    with_settings,
)
from bkctl.commands.doctor.encryption import choose_encryption
from bkctl.commands.framework.config_file import skip_unusable, value_origin
from bkctl.commands.framework.declare import Jobs, Progress, ProgressMode, notify, required
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.source.doctor import DoctorOptions
from bkctl.commands.options.source.store_choice import overridden_options, with_defaults
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import (
    TopologyOptions,
    remote_workers,
    with_tiup_certificates,
)
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.runtime.advice import advised_command
from bkctl.commands.runtime.command_reporting import finish, record_result
from bkctl.commands.runtime.job_count import bounded_jobs
from bkctl.commands.runtime.signals import stop_on_signal
from bkctl.commands.runtime.store_groups import values_for_stores
from bkctl.errors import AccessError, Advice, BkctlError, CancelledError, UsageError
from bkctl.process.phases import phase
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.notice import routine
from bkctl.verdict.outcome import DAMAGED, OK, Outcome

if TYPE_CHECKING:
    from bkctl.doctor.diagnosis import Diagnosis, Rescue
    from bkctl.doctor.restart import Restart
    from bkctl.doctor.store_check import StoreCheck
    from bkctl.remote.topology.executor import RemoteCluster, TopologyExecutor
    from bkctl.security import Tls
    from bkctl.source.model.replica_check import ReplicaCheck
    from bkctl.store.datadir.log_cache import LogCache
    from bkctl.store.open_store import SourceOptions

HELP = """\
Run this first if a store or the cluster does not start, with all stores that you have. It changes
nothing. For each store, it reports the identity, the last write, whether TiKV is running, and the
corrupt or missing files. For the stores together, it reports the Regions with and without a Raft
quorum, the lost and uncertain key ranges, and the affected TiDB tables. It also compares the
replicas of every Region, and TiDB's rows with their indexes, which is safe on a running cluster.
See docs/verify.md.

It says if removing one damaged store is enough, and prints the pd-recover command for a cluster
whose PD has lost its data.

The output ends with the bkctl backup command that saves the most data, and the exit code to expect
from it. bkctl finds that command by running the backup without storing its files, so this takes
longer than a backup. See docs/rescue.md.

\b
Example:
  bkctl doctor --topology prod
  bkctl doctor --db '/mnt/tikv*'
  bkctl doctor --db /var/lib/tikv --storage s3://backups/rescued --json

\b
Exit codes: 0 no damage was found; 1 failure, such as too little memory or
temporary space; 2 invalid option, or no permission to read a store; 5 a store is
damaged or cannot be opened, replicas differ, rows and indexes disagree, or the
stores lack data or a Raft quorum; 129/130/143 interrupted.
"""
_UNREACHABLE = "its host cannot be reached"


class Hosts(Struct, frozen=True):
    """The TiUP cluster to examine, with the user's --topology, SSH and TLS options."""

    cluster: RemoteCluster
    options: TopologyOptions
    tls: TlsOptions

    def check(
        self,
        stores: Sequence[SourceOptions],
        executor: TopologyExecutor,
        cache: LogCache,
        is_cancelled: Callable[[], bool],
    ) -> list[StoreCheck]:
        """Check all stores for damage at once, each on its host.

        A host that is down is reported in the results, and raises no error.
        """
        from bkctl.doctor.store_check import StoreCheck, check_store

        with phase("checking the files of the stores"):
            found = executor.on_each_store(
                check_store, replace(stores[0], cache=cache), is_cancelled
            )
        return [
            replace(found[store.path], options=store)
            if store.path in found
            else StoreCheck(
                store, 0, False, error=f"{store.path}: {_UNREACHABLE}", is_reachable=False
            )
            for store in stores
        ]

    def backup_options(self, rescue: Rescue, local: BackupOptions) -> BackupOptions:
        """Convert the backup options `local`, which use --db, to options that use --topology.

        Stores that the candidate backup `rescue` does not read are listed in --exclude-host.
        """
        excluded = [*(self.options.exclude_host or ()), *self._left_out(rescue)]
        hosts = replace(self.options, exclude_host=excluded or None)
        return replace(local, db=None, executors=Executors(hosts=hosts), tls=self.tls)

    def cluster_of(self, rescue: Rescue) -> RemoteCluster:
        """Return the cluster, limited to the stores that the candidate backup `rescue` reads."""
        from bkctl.remote.topology.selection import select_instances

        listed = self.cluster.topology
        kept = [each.advertised_address for host in listed.hosts for each in host.instances]
        topology = select_instances(listed, self._left_out(rescue), lambda: kept, lambda _: None)
        return replace(self.cluster, topology=topology)

    def pd(self) -> tuple[str | None, Tls | None]:
        """Return PD's addresses and the TLS settings, or no address if PD cannot be asked."""
        topology = self.cluster.topology
        with contextlib.suppress(UsageError):  # The diagnosis needs only the stores.
            tls = with_tiup_certificates(topology, self.tls).make()
            if tls is not None or not topology.uses_tls:
                return topology.pd, tls
        return None, None

    def stop_command(self, checks: Sequence[StoreCheck]) -> str:
        """Return the TiUP command that stops TiKV. It would fail on a host that is down."""
        topology = self.cluster.topology
        instances = (each.address for host in topology.hosts for each in host.instances)
        pairs = zip(instances, checks, strict=True)
        up = [address for address, check in pairs if check.is_reachable]
        return topology.stop_command(
            up if self.options.exclude_host or len(up) < len(checks) else ()
        )

    def _left_out(self, rescue: Rescue) -> list[str]:
        used = {store.options.path for store in rescue.stores}
        instances = (each for host in self.cluster.topology.hosts for each in host.instances)
        return [
            each.address
            for each, path in zip(instances, self.cluster.paths, strict=True)
            if path not in used
        ]


def doctor(
    ctx: typer.Context,
    *,
    options: DoctorOptions,
    jobs: Jobs = None,
    progress: Progress = ProgressMode.AUTO,
    output: Output,
) -> None:
    """Run `bkctl doctor`: examine the stores, and print the findings and the command to run."""
    from bkctl.doctor.stopping import ClusterWatch
    from bkctl.ui.reports.diagnoses import (
        Commands,
        diagnosis_document,
        diagnosis_failures,
        diagnosis_finding_counts,
        print_diagnosis,
    )

    options = with_defaults(options, overridden_options(ctx))
    access, hosts, tls, store_id = options.access, options.hosts, options.tls, options.store_id
    given = [*(options.db or ()), *(options.more or ())]
    if hosts.topology is not None:
        tls = _usable_tls(ctx, tls)
    cluster = hosts.stores(access, None, tls, jobs, db=given, store_id=store_id)
    remote = None if cluster is None else Hosts(cluster, hosts, tls)
    stores = access.openings(
        required("--db", given or None) if cluster is None else cluster.paths,
        salvages=True,
        store_id=store_id,
    )
    paths = [store.path for store in stores]
    destination = _destination(ctx, options.storage, paths)

    def options_of(rescue: Rescue) -> BackupOptions:
        local = backup_options(rescue, access, store_id)
        return local if remote is None else remote.backup_options(rescue, local)

    watch = ClusterWatch(*((None, None) if remote is None else remote.pd()), notify)
    diagnosis, restart = _examine(stores, options_of, bounded_jobs(jobs), progress, remote)
    diagnosis, stopping = watch.conclude(diagnosis)
    commands = Commands()
    if diagnosis.rescue is not None:
        backup = options_of(diagnosis.rescue)
        encryption, notes = choose_encryption(ctx, diagnosis.rescue, destination)
        backup = replace(backup, encryption=encryption)
        commands = Commands(
            with_settings(ctx, backup_arguments(backup, destination)), stopping=stopping
        )
        if stopping is not None and remote is not None:
            commands = replace(commands, stop=remote.stop_command(diagnosis.stores))
        if stopping is not None and stopping.serves_most:
            online = backup_arguments(replace(backup, skip_damaged=True), destination)
            commands = replace(commands, online=with_settings(ctx, online))
        if diagnosis.rescue.waits_for_locks and remote is None and restart.pd.urls:
            online = backup_arguments(through_pd(backup, restart.pd), destination)
            commands = replace(commands, online=with_settings(ctx, online))
        if diagnosis.trial.names is not None:
            export = export_arguments(backup, new_directory("rescued-tables", paths))
            commands = replace(commands, export=with_settings(ctx, export))
        diagnosis = replace(diagnosis, notes=(*diagnosis.notes, *notes))
    outdated = [each.options.path for each in diagnosis.stores if each.is_outdated]
    if outdated and (values := values_for_stores(ctx, outdated, paths)):
        commands = replace(commands, for_outdated=advised_command(ctx, Advice("", values)))
    naming.use(diagnosis.trial.names)
    document = finish(diagnosis_document(diagnosis, commands, restart), _own_outcome(diagnosis))
    record_result(
        document, errors=diagnosis_failures(diagnosis), findings=diagnosis_finding_counts(diagnosis)
    )
    if output.json:
        print_json(document)
    else:
        print_diagnosis(Page.of_stdout(), diagnosis, commands, restart)


def _own_outcome(diagnosis: Diagnosis) -> Outcome:
    if diagnosis.is_only_denied:
        return Outcome("denied", AccessError.exit_code)
    if diagnosis.rescue is None and not diagnosis.awaits_access:
        return Outcome("unsalvageable", DAMAGED.code)
    if not diagnosis.is_well:
        return DAMAGED
    if diagnosis.trial.row_findings:
        return Outcome("inconsistent", DAMAGED.code)
    return OK.ending_with(BkctlError.exit_code) if diagnosis.trial.check_errors else OK


def _usable_tls(ctx: typer.Context, tls: TlsOptions) -> TlsOptions:
    """Return `tls`, or warn and return empty options if the certificate files are unusable.

    That leniency applies to settings that all commands share. If the files were specified for this
    command, raise UsageError.
    """
    try:
        tls.make()
    except UsageError as e:
        for name in tls.__struct_fields__:
            if getattr(tls, name) is not None:
                skip_unusable(ctx, name, e)
        return TlsOptions()
    return tls


def _destination(ctx: typer.Context, storage: str | None, stores: list[Path]) -> str | None:
    """Return the --storage URL for the backup command that `bkctl doctor` recommends.

    Return None if printing the URL would reveal a stored secret. The backup then takes the URL from
    the same environment variable or configuration file.
    """
    if storage is None:
        return new_directory("rescued", stores)
    spec = parse_storage_option(storage)
    if spec.scheme == "local" and (obstacle := _unwritable_part(Path(spec.path))):
        other = new_directory("rescued", stores)
        notify(
            f"--storage {storage} cannot be written, because {obstacle} is not a directory that is "
            f"writable for this user. The printed command saves to {other} instead"
        )
        return other
    has_secret = any(f"{name}={value}" not in spec.display for name, value in spec.options)
    return None if has_secret and value_origin(ctx, "storage") else storage


def _unwritable_part(path: Path) -> Path | None:
    """Return the last existing part of `path`, unless this user can create files in it."""
    found = next(filter(os.path.lexists, (path, *path.parents)))
    return None if os.path.isdir(found) and os.access(found, os.W_OK | os.X_OK) else found


def _examine(
    stores: list[SourceOptions],
    options_of: Callable[[Rescue], BackupOptions],
    jobs: int,
    progress: ProgressMode,
    remote: Hosts | None,
) -> tuple[Diagnosis, Restart]:
    """Check each store for damage, and then run trial backups of the stores together.

    Return (the diagnosis, the ways to restart the cluster without a restore). The trials do not use
    the cluster's PD, through which they would resolve locks and hold back GC.
    """
    from bkctl.doctor.diagnosis import diagnose
    from bkctl.doctor.restart import find_restart
    from bkctl.doctor.store_check import check_store
    from bkctl.doctor.trial import Trial, run_trial
    from bkctl.source.model.context import RunContext
    from bkctl.source.stores import log_cache
    from bkctl.source.workers import backup_workers
    from bkctl.ui.progress.listeners import make_listener

    compared: dict[object, ReplicaCheck | None] = {}

    def try_out(rescue: Rescue) -> Trial:
        how = "with" if rescue.skips_damaged else "without"
        step = f"trying a backup {how} --skip-damaged; its files are discarded"
        notify(routine("checking the intact stores for a quorum" if rescue.plans_only else step))
        listener = make_listener(progress.value, may_retry=True)
        cluster = None if remote is None else remote.cluster_of(rescue)
        try:
            request = options_of(rescue).source_request(cluster, jobs)
            workers = (
                backup_workers(jobs)
                if cluster is None or on_hosts is None
                else contextlib.nullcontext(on_hosts.among(cluster))
            )
        except UsageError as e:
            return Trial(error=str(e))
        with workers as executor:
            context = RunContext(executor, listener, stop.is_asked)
            same = rescue.stores, rescue.allows_minority, rescue.compares_replicas
            request = replace(request, replicas=compared.get(same)).with_cache(cache)
            trial = run_trial(request, context, scans=not rescue.plans_only)
            compared[same] = trial.replicas
            return trial

    def check_here(store: SourceOptions) -> StoreCheck:
        notify(routine(work := f"checking the files of {store.path}"))
        with phase(work):
            found = check_store(replace(store, cache=cache), stop.is_asked)
        if stop.is_asked():
            raise CancelledError(stop.signum)
        return replace(found, options=store)

    started = contextlib.nullcontext() if remote is None else remote_workers(remote.cluster)
    keeping = log_cache(stores[0].work_dir, is_local=remote is None)
    with started as on_hosts, stop_on_signal() as stop, keeping as cache:
        if remote is None or on_hosts is None:
            checks = [check_here(store) for store in stores]
        else:
            notify(routine("checking the files of all stores on their hosts"))
            checks = remote.check(stores, on_hosts, cache, stop.is_asked)
        diagnosis = diagnose(checks, try_out)
        return diagnosis, find_restart(diagnosis, try_out)
