"""Lets in-memory nodes write a history on format 7, as release 0.10.0 could, so that a test can upgrade them in virtual time."""

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from msgspec.structs import replace

from wheelsched.api.codec import job_spec
from wheelsched.api.codec.job_spec import ValidatedJobCreate, for_queue, parsed_spec
from wheelsched.cluster.replication import MultiRaft
from wheelsched.model.commands import TRAITS
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator

FORMAT_GATED = frozenset(kind for kind, traits in TRAITS.items() if traits.since > 7)


def without_record_of_defaults(parsed, retry):
    return parsed_spec(replace(for_queue(parsed, retry).spec, defaulted=0))


def apply_default_retries(node, tenant, drafts, _commands):
    for draft in drafts:
        if isinstance(draft, ValidatedJobCreate):
            draft.spec = without_record_of_defaults(draft.spec, node.queues.settings(tenant, draft.command.queue).retry)
            draft.command = replace(draft.command, spec=draft.spec.row)
    return True


@contextmanager
def serving_format_7():
    """Accept `cluster.format_max: 7`, and store jobs as that format does. Requests must use no feature of a later format."""
    with ExitStack() as stack:
        for module in ("model.formats", "cluster.replication.leadership", "cluster.replication.multi_raft", "node.format_upgrade"):
            stack.enter_context(patch(f"wheelsched.{module}.OLDEST_SERVED", 7))
        for module in ("cluster.replication.multi_raft", "cluster.routing.router"):
            stack.enter_context(patch(f"wheelsched.{module}.FORMAT_GATED", FORMAT_GATED))
        stack.enter_context(patch.dict(MultiRaft.__init__.__kwdefaults__, first_format=7))
        stack.enter_context(patch.object(job_spec, "for_queue", without_record_of_defaults))
        stack.enter_context(patch("wheelsched.api.handlers.create_jobs._apply_default_retries", apply_default_retries))
        stack.enter_context(patch("wheelsched.api.codec.fan_out.with_parent_rule", lambda _model, spec: spec))
        stack.enter_context(patch.object(OccurrenceCalculator, "has_local_times", lambda *_: False))
        yield
