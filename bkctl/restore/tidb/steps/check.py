"""Checks that the selected tables can be restored, and decides how they are loaded."""

from __future__ import annotations

from contextlib import ExitStack

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.remote.read_place import ReadPlace
from bkctl.restore.cluster.advice import warn_of_stopped_stores
from bkctl.restore.cluster.checks.ingest_hazards import find_ingest_bug, find_unlisted
from bkctl.restore.cluster.checks.preflight import check_layout, warn_of_unknown_release
from bkctl.restore.cluster.checks.space import Space, SpaceEstimate
from bkctl.restore.cluster.checks.subscribers import find_subscribers
from bkctl.restore.cluster.jobs.fencing import Fence
from bkctl.restore.cluster.jobs.hosts import HostWork, choose_route
from bkctl.restore.tidb.flashback import find_flashbacks
from bkctl.restore.tidb.load_methods import LoadMethods
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.objects.check_constraints import require_checks
from bkctl.restore.tidb.objects.privileges import check_grants
from bkctl.restore.tidb.replacing.replace_tables import Replacer
from bkctl.restore.tidb.steps.job import Job
from bkctl.restore.tidb.steps.publisher import Publisher
from bkctl.restore.tidb.steps.take_over import Earlier, take_over
from bkctl.tidb.rewrite.rename_rules import shown_name


class Checked(Struct, frozen=True):
    """A `job` that the cluster can take, and the decisions for its later steps."""

    job: Job
    earlier: Earlier
    publisher: Publisher
    methods: LoadMethods
    fence: Fence
    space: Space
    estimate: SpaceEstimate
    route: ReadPlace
    hosts: HostWork | None


def check_definitions(job: Job, *, is_preview: bool = False) -> tuple[Job, Earlier, Publisher]:
    """Raise UsageError unless the selected tables can be created in the cluster.

    If the backup `is_preview`, an earlier run's rows are not compared with it.
    """
    into = job.request.into
    check_layout(job.pd, LAYOUT)
    if tell := job.request.on_flashbacks:
        source = job.plan.chain[-1].facts.cluster_id
        tell(find_flashbacks(job.pd, job.sql, job.source.chosen, source))
    warn_of_unknown_release(job.pd, job.caution)
    check_any_remains(job)
    job.source.check_covered()
    found = job.sql.rows(
        "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'new_collation_enabled'"
    )
    job.source.check_collations(in_cluster=bool(found) and str(found[0][0]).lower() == "true")
    job.tables.check_privileges(job.caution)
    check_grants(job.sql, job.tables, job.caution)
    is_all = into.what.tables is None or into.what.tables.texts[0] == "*.*"
    omits_users = is_all and not job.request.has_accounts
    job.notes.extend(job.source.describe_omissions(with_users=omits_users))
    warn_of_stopped_stores(into.pd, into.tls, job.warn)
    earlier = Earlier()
    if job.checkpoint.state is not None:
        job, earlier = take_over(job, is_preview=is_preview)
    elif into.resume:
        raise job.checkpoint.missing_error()
    publisher = Replacer(job) if job.request.replaces else Publisher(job)
    publisher.check()
    require_checks(job.sql, job.tables, into.what.verdict, job.caution)
    return job, earlier, publisher


def check(job: Job, stack: ExitStack) -> Checked:
    """Raise UsageError unless the selected tables can be restored into the cluster."""
    job, earlier, publisher = check_definitions(job)
    into, methods = job.request.into, load_methods(job)
    publisher.claim(methods.subscribers.feeds, stack)
    methods.choose(job.source, into.what.verdict, job.caution, is_dry_run=job.is_dry_run)
    check_any_remains(job)
    space, fence = Space(into, job.stores, is_in_use=True), Fence(job.pd, job.checkpoint, job.warn)
    estimate = _check_space(job, space, earlier.size)
    for message in (*methods.early_warnings(), *methods.gap_warnings()):
        job.warn(message)
    route = choose_route(into, job.plan, job.stores, LAYOUT, fence, job.warn, job.log.keep_hosts)
    return Checked(job, earlier, publisher, methods, fence, space, estimate, *route)


def load_methods(job: Job) -> LoadMethods:
    """Return the methods of loading for the subscribers that the cluster has now."""
    found = find_subscribers(job.pd)
    general = *find_unlisted(job.request.into, found), *find_ingest_bug(job.pd)
    return LoadMethods(found, job.tables, job.records, general, job.log)


def _check_space(job: Job, space: Space, taken_up: int) -> SpaceEstimate:
    source = job.source
    plain = {name: size for own in source.file_sizes().values() for name, size in own.items()}
    left = max(0.0, 1 - taken_up / max(1, sum(plain.values())))
    logged = {name for name, record in job.records.items() if record.is_logged}
    return space.check(
        int(source.stored_size(logged) * left), lambda: int(source.least_size() * left), job.caution
    )


def check_any_remains(job: Job) -> None:
    """Raise UsageError, with each table's reason, if no selected table can be restored."""
    if job.tables.left_out and not job.tables.remaining:
        reasons = job.tables.left_out.items()
        raise UsageError(
            "; ".join(f"cannot restore table {shown_name(name)}: {why}" for name, why in reasons)
        )
