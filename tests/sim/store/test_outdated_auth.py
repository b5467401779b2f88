"""A node that has missed changes of users and roles refuses with an error that sends the client to another node."""

import json
from contextlib import closing

import pytest

from kvjepsen.odds.combinations import plan
from kvjepsen.simulator.redis.client import Failure
from kvstore import limits
from kvstore.auth import Authenticator
from kvstore.errors import NodeOutdated
from kvstore.testing.cluster import SimCluster
from kvstore.testing.workers import SimClusterWithWorkers
from kvstore.workers import link
from tests.support.store.sick_nodes import Site, use_fast_hash

PASSWORD = "first-password"
NEW_PASSWORD = "second-password"


class AuthSite(Site):
    """The follower `sick` knows the users `old` and `changed`, but none of the later changes."""

    def prepare(self):
        self.healthy, _, self.sick = self.names
        for user in ("old", "changed", "deleted"):
            self.run(self.client(self.healthy).add_user(user, PASSWORD))
        self.run(self.client(self.healthy).enable_auth(PASSWORD))
        self.tokens = {user: self.token(user) for user in ("root", "old", "deleted")}
        self.change("DELETE", "users/deleted")
        self.cluster.run_for(0.2)

        self.cluster.partition([self.sick], self.names[:2])
        self.change("POST", "users", name="new", password=PASSWORD)
        self.change("PUT", "users/changed/password", password=NEW_PASSWORD)
        self.change("POST", "roles", name="readers")
        self.change("POST", "roles/readers/grant", verbs=["read"], key="k")
        for user in ("old", "new", "changed"):
            self.change("POST", f"users/{user}/grant", role="readers")
        self.tokens |= {"new": self.token("new"), "changed": self.token("changed", NEW_PASSWORD)}
        self.change("POST", "keys", forget=False)
        self.tokens["new key"] = self.token("root")
        self.cluster.run_for(1.5)

    def send(self, node, method, path, token=None, /, **body):
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
        return self.run(self.protocols.http(node, method, path, headers, json.dumps(body).encode() if body else b""))

    def change(self, method, path, **body):
        assert self.send(self.healthy, method, f"/v1/auth/{path}", self.tokens["root"], **body).status == 200

    def login(self, node, user, password):
        return self.send(node, "POST", "/v1/auth/token", user=user, password=password)

    def token(self, user, password=PASSWORD):
        return json.loads(self.login(self.healthy, user, password).body)["token"]

    def read(self, node, token):
        return self.send(node, "GET", "/v1/kv/k?level=one", token)

    def redis(self, node, *commands):
        """The first word of the first error, or None."""
        connection = self.run(self.protocols.connect(node))
        for command in commands:
            reply = self.run(connection.call(*command))
            if isinstance(reply, Failure):
                return reply.text.split()[0]
        return None


@pytest.fixture(scope="module", params=[SimCluster, pytest.param(SimClusterWithWorkers, marks=pytest.mark.long)])
def site(request):
    with pytest.MonkeyPatch.context() as monkeypatch, closing(AuthSite(3, request.param)) as site:
        use_fast_hash(monkeypatch)
        site.prepare()
        yield site


@pytest.mark.parametrize(("user", "password"), [("new", PASSWORD), ("changed", NEW_PASSWORD)])
def test_new_password_gets_a_retryable_error_in_every_protocol(site, user, password):
    for node, status, prefix in ((site.healthy, 200, None), (site.sick, 503, "LOADING")):
        assert site.login(node, user, password).status == status
        assert site.send(node, "POST", "/v3/auth/authenticate", name=user, password=password).status == status
        assert site.redis(node, ("AUTH", user, password)) == prefix


@pytest.mark.parametrize("name", ["new", "changed", "new key", "old"])
def test_new_token_or_permission_gets_a_retryable_error_in_every_protocol(site, name):
    token = site.tokens[name]
    for node, status, prefix in ((site.healthy, 200, None), (site.sick, 503, "LOADING")):
        assert site.read(node, token).status == status
        assert site.send(node, "POST", "/v3/kv/range", token, key="aw==", serializable=True).status == status
        assert site.redis(node, ("AUTH", token), ("GET", "k")) == prefix
    assert "KV-Stamp" not in site.read(site.sick, token).headers


def test_certificate_of_a_new_user_gets_a_retryable_error(site):
    with pytest.raises(NodeOutdated):
        Authenticator(site.cluster.node(site.sick)).caller(None, {"subject": [[("commonName", "new")]]})


def test_worker_gets_the_same_error_for_a_password_that_its_main_process_has_checked():
    assert type(link.error_from_wire(link._error_to_wire(NodeOutdated("why")))) is NodeOutdated


def test_verdicts_that_no_later_change_can_alter_stay_final(site):
    for token in ("malformed", site.tokens["deleted"]):
        assert site.read(site.sick, token).status == 401


def test_known_user_is_still_served_at_level_one(site):
    assert site.login(site.sick, "root", PASSWORD).status == 200
    assert site.read(site.sick, site.tokens["root"]).status == 200


def test_wrong_passwords_reveal_no_user_and_are_throttled(site):
    known, unknown = (json.loads(site.login(site.sick, user, "wrong-password").body) for user in ("old", "absent"))
    assert known | {"request_id": ""} == unknown | {"request_id": ""}

    statuses = [site.login(site.sick, "old", f"guess-{number}").status for number in range(limits.LOGIN_TRIES_MAX)]
    assert statuses == [503] * (limits.LOGIN_TRIES_MAX - 1) + [429]
    assert site.login(site.healthy, "old", "wrong-password").status == 401


def test_follower_with_a_full_disk_does_not_claim_that_auth_is_disabled(monkeypatch):
    use_fast_hash(monkeypatch)
    with closing(AuthSite(3)) as site:
        leader, _, sick = site.names
        site.inject(plan.FULL, sick)
        site.run(site.client(leader).enable_auth(PASSWORD))
        site.cluster.run_for(1.5)

        assert site.cluster.node(sick).ready() is None, "it has yet to give up"
        assert site.login(sick, "root", PASSWORD).status == 503
