"""What the SDK reads is what the contract says: its records have the members of the contract's answers, and none that may be absent is
demanded. They are types of their own: frozen, with instants as datetimes, and they pass over what a later server adds."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.inspect import StructType, type_info

from wheelsched.client import insight as insight_types
from wheelsched.client import types
from wheelsched.core.schemas import diagnostics, tenants
from wheelsched.core.schemas import jobs as shapes

PAIRS = [
    (insight_types.Overview, diagnostics.Overview),
    (insight_types.Trouble, diagnostics.TroubleInfo),
    (insight_types.History, diagnostics.HistoryInfo),
    (insight_types.Waiting, diagnostics.Waiting),
    (insight_types.DeadLetterGroup, diagnostics.DeadLetterGroup),
    (insight_types.BulkResult, diagnostics.BulkResult),
    (types.Job, shapes.Job),
    (types.DataInterval, shapes.IntervalInfo),
    (types.FlowTask, shapes.FlowTaskInfo),
    (types.Attempt, shapes.Attempt),
    (types.Event, shapes.Event),
    (types.Queue, shapes.Queue),
    (types.QueueSettings, shapes.QueueSettingsInfo),
    (types.Lateness, shapes.LatenessInfo),
    (types.Target, shapes.TargetInfo),
    (types.SigningSecret, shapes.SigningSecret),
    (types.ClaimedJob, shapes.ClaimedJobInfo),
    (types.Lease, shapes.HeartbeatInfo),
    (types.Completed, shapes.CompletionInfo),
    (types.LastRun, shapes.LastRun),
    (types.Preview, shapes.PreviewInfo),
    (types.Skipped, shapes.SkippedInfo),
    (types.Backfilled, shapes.BackfillInfo),
    (types.ZonesReloaded, shapes.ZonesInfo),
    (types.QueueForecast, shapes.QueueDue),
    (types.MinuteForecast, shapes.MinuteDue),
    (types.Forecast, shapes.Forecast),
    (types.Runs, shapes.RunPage),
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
