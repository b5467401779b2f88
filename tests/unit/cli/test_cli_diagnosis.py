"""The diagnosis added to a failure: the leader, the down nodes and a remedy, from the nodes that respond."""

from typing import Any

import pytest

from kvcli.commands.status import _fetch_status, _notes
from kvcli.connection.credentials import Credentials
from kvcli.connection.settings import Settings
from kvcli.help.cluster_diagnosis import describe, diagnose
from kvcluster.advice import advice_of
from kvstore import errors
from kvstore.http.answer import cluster_body
from kvstore.model.results import ClusterView, MemberView


def view(node: str, leader: str | None, up: str, *, names: str = "n1 n2 n3", term: int = 3) -> ClusterView:
    members = [
        MemberView(
            name,
            role="follower",
            voter=name != "n9",
            reachable=name in up.split(),
            http=f"http://{name}:1",
            peer=f"{name}:2",
            match_index=9,
            applied_index=9,
            intents_pending=0,
            digest=None,
        )
        for name in names.split()
    ]
    return ClusterView(
        cluster_id="c", node=node, leader=leader, term=term, commit_index=9, revision=8, members=members, alarms=[]
    )


def test_lost_majority_names_the_down_members() -> None:
    assert describe([view("n1", leader=None, up="n1")]) == [
        "no leader: 2 of 3 nodes are down: n2, n3 (as n1 sees it)",
        "start 1 of them again: 2 of 3 voters must be running. Until then only --level one works",
    ]


def test_level_one_is_not_advised_where_it_does_not_work() -> None:
    alone = view("n1", leader=None, up="n1")
    assert describe([alone], level_one_failed=True)[1] == "start 1 of them again: 2 of 3 voters must be running"
    assert describe([alone._replace(commit_index=1)])[1].startswith("start n2, n3: the first election")


def test_members_that_refuse_a_node_are_not_reported_as_down() -> None:
    alone = view("n1", leader=None, up="n1")
    members = [member._replace(refusal=None if member.reachable else "another cluster id") for member in alone.members]
    problem, remedy = describe([alone._replace(members=members)])
    assert problem == "no leader: n1 has no connection to n2: another cluster id"
    assert "kv doctor" in remedy
    assert "level one" not in remedy


def test_node_reachable_from_a_peer_is_not_down() -> None:
    views = [view("n1", leader=None, up="n1"), view("n2", leader=None, up="n2 n3")]
    assert describe(views) == ["no leader; an election is in progress: try again in a moment"]


def test_diagnosis_says_how_many_nodes_must_restart() -> None:
    names = "n1 n2 n3 n4 n5"
    found = describe([view("n1", leader=None, up="n1", names=names), view("n2", leader=None, up="n1 n2", names=names)])
    assert found == [
        "no leader: 3 of 5 nodes are down: n3, n4, n5 (as n1 and n2 see it)",
        "start 1 of them again: 3 of 5 voters must be running. Until then only --level one works",
    ]

    assert describe([view("n1", leader=None, up="n1", names="n1 n2")])[1].startswith("start it again: 2 of 2")
    assert describe([view("n1", leader=None, up="n1", names="n1 n2 n3 n4")])[1].startswith(
        "start 2 of them again: 3 of 4"
    )


def test_down_minority_is_reported_with_the_leader() -> None:
    assert describe([view("n2", leader="n1", up="n1 n2")]) == ["n1 is the leader; 1 of 3 nodes is down: n3"]
    assert describe([view("n2", leader="n3", up="n1 n2")]) == [
        "no leader: 1 of 3 nodes is down: n3; an election is in progress: try again in a moment"
    ]


def test_down_learner_does_not_count_against_the_majority() -> None:
    assert describe([view("n1", leader="n1", up="n1 n2 n3", names="n1 n2 n3 n9")]) == [
        "n1 is the leader; 1 of 4 nodes is down: n9"
    ]


def test_no_diagnosis_when_all_nodes_are_up() -> None:
    assert describe([view("n1", leader="n1", up="n1 n2 n3")]) == []
    assert describe([]) == []


@pytest.mark.parametrize(
    "error",
    [errors.NotFound("x"), errors.BadRequest("x"), errors.CannotConnect("x")],
    ids=["not found", "bad request", "cannot connect"],
)
async def test_unrelated_errors_trigger_no_diagnosis(error: errors.KvError | errors.LocalError) -> None:
    await diagnose(error, Settings(("http://127.0.0.1:1",), chosen_output=None, timeout_s=1.0), Credentials())
    assert list(map(str, advice_of(error))) == []


async def test_recovered_majority_suggests_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fake_query(*_: object) -> dict[str, ClusterView | Exception]:
        return {
            "http://127.0.0.1:1": view("n2", leader="n1", up="n1 n2 n3"),
            "http://127.0.0.1:2": errors.CannotConnect("x"),
        }

    monkeypatch.setattr("kvcli.help.cluster_diagnosis.cluster_views", fake_query)
    error = errors.NoQuorum("1 of 3 voters is reachable")
    await diagnose(error, Settings(("http://127.0.0.1:1",), chosen_output=None, timeout_s=1.0), Credentials())
    assert list(map(str, advice_of(error))) == ["all nodes are up now, and n1 is the leader: try again"]


async def test_failed_status_query_adds_no_diagnosis(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvcli.limits.SITUATION_ASK_S_MAX", 0.05)
    error = errors.NoQuorum("1 of 3 voters is reachable")
    await diagnose(error, Settings(("http://127.0.0.1:1",), chosen_output=None, timeout_s=1.0), Credentials())
    assert list(map(str, advice_of(error))) == []


async def test_status_ignores_the_stale_view_of_a_removed_member(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def status_from(node: str, leader: str | None, names: str) -> dict[str, Any]:
        return cluster_body(view(node, leader, names, names=names))

    before = status_from("n1", None, "n1 n2 n3")
    now = status_from("n3", "n2", "n2 n3")
    responses = {"http://n1:1": before, "http://n2:1": errors.CannotConnect("x"), "http://n3:1": now}

    async def fake_query(*_: object) -> dict[str, Any]:
        return responses

    class Client:
        async def cluster_document(self) -> dict[str, Any]:
            return before

    monkeypatch.setattr("kvcli.commands.status.query_all", fake_query)
    assert await _fetch_status(Client(), Settings(tuple(responses), chosen_output=None, timeout_s=1.0)) == now  # type: ignore[arg-type]
    assert "n1 is not a member of the cluster" in capsys.readouterr().err

    responses["http://n3:1"] = now | {"cluster_id": "another"}
    assert await _fetch_status(Client(), Settings(tuple(responses), chosen_output=None, timeout_s=1.0)) == before  # type: ignore[arg-type]

    responses["http://n3:1"] = errors.CannotConnect("x")  # no node knows a leader, so it reports its own view
    assert await _fetch_status(Client(), Settings(tuple(responses), chosen_output=None, timeout_s=1.0)) == before  # type: ignore[arg-type]
    assert capsys.readouterr().err == ""


def test_kv_status_says_why_a_member_is_not_reached() -> None:
    document = cluster_body(view("n1", leader="n1", up="n1 n2"))
    assert _notes(document) == []

    document["members"][2]["refusal"] = "this is another data directory"
    assert _notes(document) == ["n3 is running but cannot be reached: this is another data directory"]
