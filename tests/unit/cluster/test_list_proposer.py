"""What a list's later parts may propose after an earlier part has failed."""

from unittest.mock import AsyncMock

import pytest
from msgspec.structs import astuple

from tests.support.builders import a_create
from wheelsched.cluster.routing.list_order import ListProposer
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.model.commands import CreateWithKey, Reply


@pytest.mark.parametrize("error", [Unavailable, OutcomeUnknown])
async def test_a_part_that_fails_as_a_whole_holds_back_the_later_jobs_of_its_keys(error):
    first, later, other = (CreateWithKey(*astuple(a_create(name)), job_key=name[0]) for name in ("a1", "a2", "b1"))
    propose_many = AsyncMock(side_effect=error("the leader is gone"))
    proposer = ListProposer(propose_many)
    with pytest.raises(error):
        await proposer.propose([first])
    propose_many.side_effect = lambda commands: [Reply()] * len(commands)
    assert [reply.refusal for reply in await proposer.propose([later, other])] == ["unavailable", ""]
    propose_many.assert_awaited_with([other])
