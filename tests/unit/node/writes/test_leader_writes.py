"""The outcomes of one attempt at the leader, and the copies that they claim."""

from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.errors import NoLeader, StorageFull, UpgradeIncomplete
from kvstore.model import commands
from kvstore.model.commands import AtomicBatch, Ticket, Txn
from kvstore.model.primitives import Level
from kvstore.model.results import APPLIED, PRECONDITION_FAILED, OpResult
from kvstore.node.admission.proposals import PartlyRefused
from kvstore.node.base.request_timeouts import Expired
from kvstore.node.peer_api import TicketId
from kvstore.node.store import Acks, Written
from kvstore.node.writes.leader_writes import LeaderWrites, took_effect
from tests.support.store.fake_context import DEADLINE_S, TERM, fake_context, run_ready_tasks, started

PUT = commands.put(b"k", b"v")
DONE = OpResult(APPLIED, revision=7, version=1)
REFUSED = OpResult(PRECONDITION_FAILED, revision=7, version=1)


class Leader:
    def __init__(self):
        context = fake_context(leads=True)
        self.engine = context.engine
        self.engine.when_all_have = Mock()
        self.engine.behind = lambda _index: ["n3"]
        self.proposals = Mock()
        self.drains = AsyncMock()
        self.feature_level = Mock(wait_until_current=AsyncMock())
        self._writes = LeaderWrites(context, self.proposals, self.drains, self.feature_level)

    @property
    def proposal(self):
        return self.proposals.enqueue.call_args.args[0]

    async def propose(self, count, level=Level.QUORUM, ticket=None):
        return await started(self._writes.propose([PUT] * count, level, DEADLINE_S, ticket))

    async def commit(self, *results):
        self.proposal.on_result(results, 0, Acks(10, required=2, acked=2))
        await run_ready_tasks()

    async def fail(self, error):
        self.proposal.future.set_exception(error)
        await run_ready_tasks()

    async def end_wait_for_all(self, error=None):
        _, done = self.engine.when_all_have.call_args.args
        done(error)
        await run_ready_tasks()


@pytest.fixture
async def leader():
    return Leader()


async def test_write_at_all_waits_for_every_voter_before_and_after_its_commit(leader):
    attempt = await leader.propose(2, Level.ALL)
    leader.drains.drain_all_voters.assert_awaited_once_with(DEADLINE_S, read=False)
    await leader.commit(DONE, REFUSED)
    assert not attempt.done()

    await leader.end_wait_for_all()
    assert attempt.result() == [Written(DONE, required=3, acked=3), Written(REFUSED, required=2, acked=2)]


async def test_missing_voter_is_reported_only_for_writes_that_took_effect(leader):
    attempt = await leader.propose(2, Level.ALL)
    await leader.commit(DONE, REFUSED)
    await leader.end_wait_for_all(NoLeader("deposed"))

    error, refused = attempt.result()
    assert (error.outcome, error.required, error.acked, error.missing) == ("committed", 3, 2, ("n3",))
    assert refused == Written(REFUSED, required=2, acked=2)


async def test_write_without_effect_does_not_wait_for_all(leader):
    attempt = await leader.propose(1, Level.ALL)
    await leader.commit(REFUSED)

    assert attempt.result() == [Written(REFUSED, required=2, acked=2)]


@pytest.mark.parametrize(
    ("op", "without_conditions"),
    [(PUT, True), (AtomicBatch((), ()), False), (Txn((), (), ()), False), (Txn((), (), ("a step",)), True)],
    ids=["put", "batch", "transaction", "transaction with an else branch"],
)
def test_effect_depends_on_the_conditions_of_batches_and_transactions(op, without_conditions):
    assert took_effect(op, DONE)
    assert took_effect(op, DONE._replace(version=0)) == without_conditions


@pytest.mark.parametrize(("is_queued", "outcome"), [(True, "not_applied"), (False, "unknown")])
async def test_expired_write_is_refused_only_while_it_is_queued(leader, is_queued, outcome):
    leader.proposals.withdraw.return_value = is_queued
    attempt = await leader.propose(1)
    await leader.fail(Expired())

    (error,) = attempt.result()
    assert (error.outcome, error.required, leader.proposal.done()) == (outcome, 2, True)


async def test_rest_of_a_partly_refused_call_is_proposed_with_its_ticket(leader):
    attempt = await leader.propose(2, ticket=TicketId(TERM, issuer=7, number=1))
    full = StorageFull("full")
    await leader.fail(PartlyRefused([full, None]))
    assert leader.proposal.ticket == Ticket(issuer=7, number=1, first=0, refused=(0,))

    await leader.commit(DONE)
    assert attempt.result() == [full, Written(DONE, required=2, acked=2)]


async def test_ticket_of_an_earlier_term_is_not_proposed(leader):
    assert (await leader.propose(1, ticket=TicketId(TERM - 1, issuer=7, number=1))).result() == [None]


@pytest.mark.parametrize("still_leads", [True, False])
async def test_only_a_leader_refuses_what_the_feature_level_lacks(leader, still_leads):
    refusal = UpgradeIncomplete("a member is too old")
    leader.feature_level.allows.return_value = False
    leader.feature_level.refusal.return_value = refusal
    leader.feature_level.wait_until_current.side_effect = lambda _: setattr(leader.engine, "leads", still_leads)

    assert (await leader.propose(1)).result() == [refusal if still_leads else None]
