"""What the SDK reads is what the contract says: its records have the members of the contract's answers, and none that may be absent is
demanded. They are types of their own: frozen, with instants as datetimes, and they pass over what a later server adds."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.inspect import StructType, type_info

from wheelsched.client import insight as insight_types
from wheelsched.client import types
from wheelsched.core.schemas import attempts as attempt_schemas
from wheelsched.core.schemas import callbacks as callback_schemas
from wheelsched.core.schemas import diagnostics, tenants
from wheelsched.core.schemas import jobs as job_schemas
from wheelsched.core.schemas import queues as queue_schemas
from wheelsched.core.schemas import schedules as schedule_schemas

PAIRS = [
    (insight_types.Overview, diagnostics.Overview),
    (insight_types.Trouble, diagnostics.TroubleInfo),
    (insight_types.History, diagnostics.HistoryInfo),
    (insight_types.Waiting, diagnostics.Waiting),
    (insight_types.DeadLetterGroup, diagnostics.DeadLetterGroup),
    (insight_types.BulkResult, diagnostics.BulkResult),
    (types.Job, job_schemas.Job),
    (types.DataInterval, job_schemas.IntervalInfo),
    (types.FlowTask, job_schemas.FlowTaskInfo),
    (types.Attempt, attempt_schemas.Attempt),
    (types.Event, job_schemas.Event),
    (types.Queue, queue_schemas.Queue),
    (types.QueueSettings, queue_schemas.QueueSettingsInfo),
    (types.Lateness, queue_schemas.LatenessInfo),
    (types.Target, callback_schemas.TargetInfo),
    (types.SigningSecret, callback_schemas.SigningSecret),
    (types.ClaimedJob, attempt_schemas.ClaimedJobInfo),
    (types.Lease, attempt_schemas.HeartbeatInfo),
    (types.Completed, attempt_schemas.CompletionInfo),
    (types.LastRun, schedule_schemas.LastRun),
    (types.Preview, schedule_schemas.PreviewInfo),
    (types.Skipped, schedule_schemas.SkippedInfo),
    (types.Backfilled, schedule_schemas.BackfillInfo),
    (types.ZonesReloaded, schedule_schemas.ZonesInfo),
    (types.QueueForecast, schedule_schemas.QueueDue),
    (types.MinuteForecast, schedule_schemas.MinuteDue),
    (types.Forecast, schedule_schemas.Forecast),
    (types.Runs, schedule_schemas.RunPage),
    (types.Token, tenants.TokenInfo),
    (types.MadeToken, tenants.TokenMade),
    (types.Tenant, tenants.TenantInfo),
]


def members(kind: type[msgspec.Struct]) -> dict[str, bool]:
    """Names on the wire, and whether each has to be there."""
    info = type_info(kind)
    assert isinstance(info, StructType)
    return {field.encode_name: field.required for field in info.fields}


@pytest.mark.parametrize(("read", "said"), PAIRS, ids=lambda kind: kind.__name__)
def test_a_record_has_the_members_of_its_answer(read: type[msgspec.Struct], said: type[msgspec.Struct]) -> None:
    wanted, there = members(read), members(said)
    assert set(wanted) == set(there)
    assert not [name for name, required in wanted.items() if required and not there[name]]
