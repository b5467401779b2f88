"""The diagnosis added to a failure: what its level needs, and which voters the responding nodes lack."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvcli.commands.status import _fetch_status, _notes, _rows
from kvcli.connection.credentials import Credentials
from kvcli.connection.settings import Settings
from kvcli.exit_codes import explain
from kvcli.help.cluster_diagnosis import NO_MEMBER, UNEXPLAINED, diagnose
from kvcluster.advice import Advice, advice_of
from kvstore import errors
from kvstore.http.answer import cluster_body
from kvstore.model.member_health import AWAITS_EXPIRY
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


def changed(original: ClusterView, name: str, **fields: Any) -> ClusterView:
    members = [member._replace(**fields) if member.name == name else member for member in original.members]
    return original._replace(members=members)


def down(names: str) -> str:
    return f"down or cut off: {names}. Check the processes and the network; kv doctor shows more"


def cut_off(names: str, observer: str) -> str:
    return f"running, but cut off from {observer}: {names}. Check the network between the peer addresses"


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch):
    """The advice for an error, if the endpoints respond with these views."""

    async def advice(error, *views, level=None):
        async def responses(*_: object) -> dict[str, ClusterView | Exception]:
            return {"http://dead:1": errors.CannotConnect("x")} | {f"http://{each.node}:1": each for each in views}

        monkeypatch.setattr("kvcli.help.cluster_diagnosis.cluster_views", responses)
        await diagnose(error, Settings(("http://n1:1",), chosen_output=None, timeout_s=1.0), Credentials(), level)
        return list(map(str, advice_of(error)))

    return advice


ALONE = view("n1", leader=None, up="n1")
HEALTHY = view("n1", leader="n1", up="n1 n2 n3")
ONE_WORKS = "until then, requests at --level one are still served"
QUORUM_WORKS = "until then, requests at --level quorum are still served"


@pytest.mark.parametrize(
    ("level", "needed", "offer"),
    [
        ("all", "level all needs 3", [ONE_WORKS]),
        ("quorum", "a majority is 2", [ONE_WORKS]),
        ("one", "a majority is 2", []),
        (None, "a majority is 2", []),
    ],
)
async def test_lost_majority_is_compared_with_the_level(lines, level, needed, offer) -> None:
    expected = [f"no leader; n1 reaches 1 of 3 voters, and {needed}", down("n2, n3"), *offer]

    assert await lines(errors.NoQuorum("x", level=level), ALONE) == expected
    assert await lines(errors.ConnectionLost("x"), ALONE, level=level) == expected


async def test_level_all_gets_the_view_of_the_leader_and_not_of_the_node_that_is_cut_off(lines) -> None:
    views = ALONE, view("n3", leader="n2", up="n2 n3"), view("n2", leader="n2", up="n2 n3")

    assert await lines(errors.MembersUnreachable("x", level="all"), *views) == [
        "n2 is the leader; n2 reaches 2 of 3 voters, and level all needs 3",
        cut_off("n1", "n2"),
        QUORUM_WORKS,
    ]


async def test_nodes_that_respond_are_cut_off_and_not_down(lines) -> None:
    found = await lines(errors.NoQuorum("x", level="quorum"), ALONE, view("n2", leader=None, up="n2"))

    assert found[1:] == [cut_off("n2", "n1"), down("n3"), ONE_WORKS]


async def test_leader_that_has_not_stepped_down_yet_lacks_its_majority(lines) -> None:
    assert await lines(errors.DeadlineExceeded("x", level="quorum"), view("n1", leader="n1", up="n1")) == [
        "n1 is the leader; n1 reaches 1 of 3 voters, and a majority is 2",
        down("n2, n3"),
        ONE_WORKS,
    ]


async def test_first_election_needs_every_founder(lines) -> None:
    error = errors.NoLeader("x", level="quorum")

    assert await lines(error, view("n1", leader=None, up="n1 n2", term=0)) == [
        "no leader; n1 reaches 2 of 3 voters, and the first election of a new cluster needs 3",
        down("n3"),
    ]
    assert explain(error) == "x. Nothing was applied."


@pytest.mark.parametrize("knows_it", [True, False])
async def test_view_of_a_removed_node_is_ignored(lines, knows_it) -> None:
    alarms = [{"code": "removed", "node": "n3", "detail": ""}] if knows_it else []
    removed = view("n3", leader=None, up="n1 n3")._replace(commit_index=8, alarms=alarms)
    member = view("n1", leader=None, up="n1", names="n1 n2")

    assert await lines(errors.NotAVoter("x"), removed, member) == [
        "no leader; n1 reaches 1 of 2 voters, and a majority is 2",
        down("n2"),
        f"n3 is {NO_MEMBER}",
    ]
    if knows_it:
        assert await lines(errors.NotAVoter("x"), removed) == [f"n3 is {NO_MEMBER}"]


async def test_member_that_is_refused_is_not_reported_as_down(lines) -> None:
    refused = "n1 has no connection to n3: another data directory. A restart will not help; see kv doctor"
    leader = changed(HEALTHY, "n3", reachable=False, refusal="another data directory")
    wiped = view("n3", leader=None, up="n3", term=0)
    alone = changed(ALONE, "n3", refusal="another data directory")

    assert (await lines(errors.MembersUnreachable("x", level="all"), wiped, leader))[1:] == [refused, QUORUM_WORKS]
    assert (await lines(errors.NoQuorum("x", level="quorum"), alone))[1:] == [refused, down("n2")]


async def test_voter_that_cannot_serve_explains_a_refusal_at_level_all(lines) -> None:
    found = await lines(errors.DeadlineExceeded("x", level="all"), changed(HEALTHY, "n2", not_ready="it is full"))

    assert found[1:] == ["n2 cannot serve: it is full", QUORUM_WORKS]


async def test_missing_member_explains_a_receipt_that_only_it_knows(lines) -> None:
    found = await lines(errors.MembersUnreachable("x"), view("n1", leader="n1", up="n1 n2"))

    assert found == ["n1 is the leader; n1 reaches 2 of 3 voters", down("n3")]


@pytest.mark.parametrize(
    ("level", "shown", "expected"),
    [
        ("all", HEALTHY, ["n1 is the leader; n1 reaches 3 of 3 voters, and level all needs 3"]),
        ("all", view("n1", None, "n1 n2 n3"), ["no leader; n1 reaches 3 of 3 voters, and level all needs 3"]),
        ("quorum", view("n1", "n1", "n1 n2"), ["n1 is the leader; n1 reaches 2 of 3 voters"]),
        ("quorum", view("n1", "n3", "n1 n2"), ["no leader; n1 reaches 2 of 3 voters", down("n3")]),
        ("quorum", view("n1", "n1", "n1 n2", names="n1 n2 n9"), ["n1 is the leader; n1 reaches 2 of 2 voters"]),
        ("quorum", view("n1", "n2", "n1 n2", names="n1 n2 n3 n4"), ["n2 is the leader; n1 reaches 2 of 4 voters"]),
    ],
    ids=["healthy", "election", "minority down", "leader just lost", "learner down", "view of a follower"],
)
async def test_views_that_show_no_cause_lead_to_no_guess(lines, level, shown, expected) -> None:
    error = errors.NoLeader("x", level=level)

    assert await lines(error, shown) == [*expected, UNEXPLAINED]
    assert "Try again" in explain(error)


@pytest.mark.parametrize("is_named", [False, True], ids=["a timeout", "an error that names it"])
async def test_wait_for_expired_keys_is_named_once(lines, is_named) -> None:
    wait = f"{AWAITS_EXPIRY}: 9 left"
    shown = view("n1", "n1", "n1 n2")._replace(alarms=[{"code": "expiry_backlog", "node": "n1", "detail": wait}])
    error = errors.DeadlineExceeded(wait if is_named else "no response")

    assert await lines(error, shown) == ([] if is_named else [wait])


async def test_without_views_the_cause_is_unknown(lines) -> None:
    assert await lines(errors.DeadlineExceeded("x")) == [
        "no node has reported its view, so the cause is unknown; kv doctor checks more"
    ]


@pytest.mark.parametrize(
    "error", [errors.NotFound("x"), errors.CannotConnect("x"), errors.NotAVoter("x"), errors.AuthChanged("x")], ids=repr
)
async def test_error_that_names_its_cause_gets_no_diagnosis(lines, error) -> None:
    assert await lines(error, HEALTHY) == []


async def test_error_that_no_missing_node_can_cause_gets_no_diagnosis(lines) -> None:
    assert await lines(errors.NotFound("x"), ALONE) == []


async def test_other_alarms_do_not_make_a_node_a_removed_one(lines) -> None:
    alarms = [{"code": "disk_full", "node": "n1"}, {"code": "removed", "node": "n3"}]

    assert await lines(errors.NoQuorum("x"), ALONE._replace(alarms=alarms)) == await lines(errors.NoQuorum("x"), ALONE)


async def test_stopped_local_cluster_is_not_blamed_if_another_node_responds_at_its_port(lines, monkeypatch) -> None:
    stopped = SimpleNamespace(topology=SimpleNamespace(names=["n1"]), state=lambda _name: "dead")
    monkeypatch.setattr("kvcli.help.connection_help.cluster_at", lambda _endpoints: stopped)

    assert (await lines(errors.NoQuorum("x"), ALONE))[1:] == [down("n2, n3")]


async def test_commands_for_a_local_cluster_replace_the_general_advice(lines, monkeypatch) -> None:
    remedy = Advice("start n2, n3", ("kv cluster up n2 n3",))
    monkeypatch.setattr("kvcli.help.connection_help.local_remedies", lambda *_, **__: [remedy])
    silence = errors.DeadlineExceeded("x", read=True)

    assert (await lines(errors.NoQuorum("x", level="quorum"), ALONE))[1:] == [str(remedy), ONE_WORKS]
    assert await lines(silence) == [str(remedy)]
    assert explain(silence) == "x."
    assert str(remedy) not in await lines(errors.NoLeader("x"), HEALTHY)


def test_kv_status_shows_no_role_for_a_member_that_is_not_reached() -> None:
    document = cluster_body(view("n1", leader="n1", up="n1 n2"))

    assert [(row[1], row[-1]) for row in _rows(document)] == [("follower", "0"), ("follower", "0"), ("-", "-")]
    assert document["members"][2]["role"] == "follower"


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
