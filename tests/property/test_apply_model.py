"""Two operators, each with a copy of the directory, run every `kv cluster` command.

Meanwhile hosts fail, commands are interrupted, files are lost, and time passes. No change is undone unasked, no
majority is stopped, no dropped CA is trusted, `--hold` lifts no hold, and "ready" and "on hold" are true.
"""

import itertools
import re
import shutil
import tempfile
from collections import defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from kvcluster.production import members
from kvcluster.production.directory import HOLD_SETTING
from kvcluster.production.installer import InstallError
from kvstore.errors import LocalError, MembershipRefused
from kvstore.model.features import LEVEL
from kvstore.tls.authority import read_certificates
from tests.support.cluster.model_hosts import NAMES, Interrupted, ModelHost, ModelSite

SETTINGS = ("slow_request_ms", "backup_keep")
COPIES = st.sampled_from(["first", "second"])
HOSTS = st.sampled_from(NAMES[:4])
REQUESTS = (None, "hold", "finalize", "rollback", "upgrade")
# The number of changes on hosts after which a command is killed.
INTERRUPTIONS = st.none() | st.none() | st.integers(1, 14)
# What follows a change of the directory. Most changes are applied at once, or few would ever reach a host.
THEN = st.sampled_from(["apply", "update and apply", "update and apply", "nothing"]) | st.integers(1, 14)


def authorities_of(host: ModelHost) -> set[str]:
    return {each.subject for each in read_certificates(host.installed.ca)}


def files_of(directory: Path) -> list[Path]:
    return sorted(path.relative_to(directory) for path in directory.rglob("*") if path.is_file())


class Operators(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(tempfile.mkdtemp())
        self.monkeypatch = pytest.MonkeyPatch()
        self.site = ModelSite(self.folder / "first", self.monkeypatch)

        # No command asks for the same value twice, so a host that returns to a value has had a change undone.
        self.numbers = itertools.count(100)
        self.values = defaultdict(list)
        self.asked_to_drop = set()
        self.trusted = defaultdict(set)
        self.dropped = defaultdict(set)
        self.request = None
        self.held = set()
        self.changes_left = None

    def teardown(self) -> None:
        self.monkeypatch.undo()
        shutil.rmtree(self.folder)

    @initialize(
        size=st.sampled_from([3, 3, 1, 2, 4]),
        upgrades=st.booleans(),
        down=st.sets(HOSTS, max_size=1),
    )
    def install(self, size, upgrades, down):
        self.site.after_change = self.check_host
        self.site.create(size)
        if upgrades:
            self.site.run_version("0.9.0", LEVEL - 1)
        self.site.copy("second")
        self.site.lose(*down)

    # -- the properties

    def check_host(self, host: ModelHost) -> None:
        if host.installed.settings:
            self.check_nothing_is_undone(host)
            self.check_hold(host)
            self.check_authorities(host)

        if self.changes_left is not None:
            self.changes_left -= 1
            if not self.changes_left:
                raise Interrupted

    def check_nothing_is_undone(self, host: ModelHost) -> None:
        node = host.installed
        facts = {name: node.settings.get(name) for name in SETTINGS}
        for name, value in (facts | {"certificate": node.certificate, "data": node.data_id}).items():
            earlier = self.values[host.address, name]
            if earlier[-1:] != [value]:
                assert value not in earlier, f"{host.address} has returned to an earlier {name}"
                earlier.append(value)

    def check_hold(self, host: ModelHost) -> None:
        has_hold = HOLD_SETTING in host.installed.settings
        if self.request == "hold" and has_hold and self.site.open().state.upgrade == "held":
            self.held.add(host.address)
        elif self.request in ("finalize", "rollback"):
            self.held.clear()
        assert has_hold or host.address not in self.held, "the hold has ended unasked"

    def effective_holds(self) -> set[str]:
        """The data ids of the members that keep their cluster below the newest level."""
        return {
            host.installed.data_id
            for host in self.site.hosts.values()
            if host.installed.settings and max(host.announced_level(), self.site.cluster_of(host).level) < LEVEL
        }

    def check_authorities(self, host: ModelHost) -> None:
        name = host.address
        trusted = authorities_of(host)
        self.dropped[name] |= (self.trusted[name] - trusted) & self.asked_to_drop
        self.trusted[name] = trusted
        assert not trusted & self.dropped[name], "a dropped CA is trusted"

    def check_majority(self) -> None:
        if not self.site.outages:
            return
        plan = self.site.open().plan
        # A restore ends a cluster with another token.
        assert len(plan.members) <= 2 or plan.token not in self.site.outages, "the majority was stopped"

    def check_ready(self) -> None:
        directory = self.site.open()
        assert self.site.printed[-1].endswith(f"ready: {', '.join(directory.plan.members)}")
        assert self.site.clusters[directory.plan.token].voters == directory.plan.members.keys()
        if any("is on hold" in line for line in self.site.printed):
            assert self.effective_holds() >= {member.data_id for member in directory.plan.members.values()}

        for name in directory.plan.members:
            host = self.site.hosts[name]
            assert host.is_ready()
            assert not host.has_expired()
            assert host.installed.settings == directory.node_settings(name)
            assert host.installed.wheel_digest == directory.software.digest
            assert host.installed.certificate == directory.certificate(name).pem
            assert host.history().generations == directory.history.generations

    # -- commands

    @contextmanager
    def command(self, copy: str, interruption: int | None = None):
        self.site.path = self.folder / copy
        self.changes_left = interruption
        self.refusal = ""
        try:
            with suppress(Interrupted):
                yield
        except (InstallError, LocalError, MembershipRefused) as error:
            self.refusal = str(error)
            print(error)  # pytest shows it after a failure

    def follow_up(self, copy: str, then: str | int, request: str | None = None) -> None:
        if then == "nothing":
            return
        self.run_apply(copy, request, then if isinstance(then, int) else None)

        advice = re.search(r"Update it with: kv cluster adopt (kv.*) --dir", self.refusal)
        if advice and then == "update and apply":
            with self.command(copy):
                self.site.adopt(*advice[1].split())
            if not self.refusal:
                self.run_apply(copy, request, interruption=None)
                assert "is based on generation" not in self.refusal, "the suggested command has not updated the copy"

    def run_apply(self, copy: str, request: str | None, interruption: int | None) -> None:
        self.request = request
        holds = self.effective_holds()

        with self.command(copy, interruption):
            self.site.apply(request=request, confirm=lambda _: True)
            self.check_ready()
        self.request = None

        self.check_majority()
        if request == "hold":
            remaining = {host.installed.data_id for host in self.site.hosts.values() if host.installed.settings}
            assert holds & remaining <= self.effective_holds(), "--hold has lifted a hold"

    @rule(copy=COPIES, then=THEN, request=st.sampled_from([*REQUESTS, "hold"]))
    def apply(self, copy, then, request):
        self.follow_up(copy, then, request)

    @rule(copy=COPIES, first=st.sampled_from(REQUESTS), step=st.integers(1, 20), second=st.sampled_from(REQUESTS))
    def repeat_with_other_flag(self, copy, first, step, second):
        self.run_apply(copy, first, step)
        self.run_apply(copy, second, interruption=None)

    @rule(copy=COPIES, name=st.sampled_from(SETTINGS), down=st.sets(HOSTS, max_size=1), then=THEN)
    def change_setting(self, copy, name, down, then):
        self.site.lose(*down)
        with self.command(copy):
            self.site.set(f"{name}={next(self.numbers)}")
        self.follow_up(copy, then)

    @rule(copy=COPIES, drop_old_ca=st.booleans(), then=THEN)
    def renew(self, copy, drop_old_ca, then):
        with self.command(copy):
            if drop_old_ca:
                self.asked_to_drop |= {each.subject for each in self.site.open().authorities()[1:]}
            self.site.renew(drop_old_ca=drop_old_ca)
        self.follow_up(copy, then)

    @rule(copy=COPIES, host=HOSTS, then=THEN)
    def add_or_remove(self, copy, host, then):
        with self.command(copy):
            if host in self.site.open().plan.members:
                self.site.change_members(members.remove, host, force=True)
            else:
                self.site.change_members(members.add, host)
        self.follow_up(copy, then)

    @rule(copy=COPIES, old=HOSTS, new=st.none() | HOSTS, then=THEN)
    def replace(self, copy, old, new, then):
        self.site.hosts[old].running = False
        with self.command(copy):
            self.site.change_members(members.replace, old, new)
        self.follow_up(copy, then)

    @rule(copy=COPIES, hosts=st.lists(HOSTS, unique=True, max_size=3), then=THEN)
    def restore(self, copy, hosts, then):
        with self.command(copy):
            self.site.restore(*hosts)
        self.follow_up(copy, then)

    @rule(copy=COPIES, host=HOSTS, interruption=INTERRUPTIONS, then=THEN)
    def adopt(self, copy, host, interruption, then):
        with self.command(copy, interruption):
            self.site.adopt(host)
        self.follow_up(copy, then)

    @rule(copy=COPIES, host=HOSTS, interruption=INTERRUPTIONS, drops=st.booleans())
    def rebuild(self, copy, host, interruption, drops):
        with self.command("new", interruption):
            self.site.adopt(host)
        if (self.site.path / "cluster.json").exists():
            self.replace_copy("new", copy)
        shutil.rmtree(self.folder / "new", ignore_errors=True)

        if drops:
            self.follow_up(copy, "apply")
            self.renew(copy, drop_old_ca=True, then="apply")

    @rule(copy=COPIES)
    def share(self, copy):
        self.replace_copy(copy, "second" if copy == "first" else "first")

    def replace_copy(self, source: str, target: str) -> None:
        shutil.rmtree(self.folder / target)
        shutil.copytree(self.folder / source, self.folder / target)

    # -- the world

    @rule(down=st.sets(HOSTS, max_size=2), without_ssh=st.sets(HOSTS, max_size=2))
    def change_faults(self, down, without_ssh):
        self.site.boot(*NAMES)
        self.site.lose(*down)
        for name in without_ssh:
            self.site.hosts[name].reachable = False

    @rule(copy=COPIES, number=st.integers(0, 30), then=THEN)
    def lose_file(self, copy, number, then):
        files = files_of(self.folder / copy)
        (self.folder / copy / files[number % len(files)]).unlink()
        self.follow_up(copy, then)

    @rule(days=st.sampled_from([2, 200, 366]))
    def wait(self, days):
        self.site.wait(days)


@pytest.mark.long
def test_two_copies_of_the_directory_never_harm_the_cluster() -> None:
    run_state_machine_as_test(Operators, settings=settings(max_examples=200, stateful_step_count=15))


# Random runs seldom combine the right command with the right fault, so the short sequences are all tried.
COMMANDS = {
    "set": (Operators.change_setting, {"name": "backup_keep", "down": ()}),
    "renew": (Operators.renew, {"drop_old_ca": False}),
    "add": (Operators.add_or_remove, {"host": "kv4"}),
    "remove": (Operators.add_or_remove, {"host": "kv3"}),
    "replace": (Operators.replace, {"old": "kv3", "new": "kv4"}),
    "restore": (Operators.restore, {"hosts": ["kv1", "kv2", "kv4"]}),
    **{request: (Operators.apply, {"request": request}) for request in ("hold", "finalize", "rollback")},
}
# For each of the two commands: the hosts that are down, and those that only ssh cannot reach.
FAULTS = {
    "none": [([], []), ([], [])],
    "hosts down": [(["kv3", "kv4"], []), (["kv1"], [])],
    "disjoint hosts": [([], ["kv2", "kv3"]), ([], ["kv1", "kv4"])],
}


@contextmanager
def three_hosts_to_upgrade():
    operators = Operators()
    try:
        operators.install(size=3, upgrades=True, down=())
        yield operators
    finally:
        operators.teardown()


def run(operators: Operators, command: str, copy: str, then: str | int) -> None:
    method, arguments = COMMANDS[command]
    method(operators, copy=copy, then=then, **arguments)


@pytest.mark.long
@pytest.mark.parametrize("faults", FAULTS)
@pytest.mark.parametrize(("first", "second"), list(itertools.product(COMMANDS, repeat=2)))
def test_after_every_pair_of_commands_both_copies_can_go_on(first: str, second: str, faults: str) -> None:
    with three_hosts_to_upgrade() as operators:
        turns = zip((first, second), ("first", "second"), FAULTS[faults], strict=True)
        for command, copy, (down, without_ssh) in turns:
            operators.change_faults(down=down, without_ssh=without_ssh)
            run(operators, command, copy, "update and apply")

        operators.change_faults(down=(), without_ssh=())
        for copy in ("first", "second", "first"):
            operators.follow_up(copy, "update and apply")
            assert not operators.refusal


@pytest.mark.long
@pytest.mark.parametrize("command", [name for name in COMMANDS if name != "rollback"])
def test_apply_can_be_repeated_after_an_interruption_at_every_step(command: str) -> None:
    for step in itertools.count(1):
        with three_hosts_to_upgrade() as operators:
            run(operators, command, "first", step)
            if operators.changes_left:  # the command ended before this step
                assert step > 1
                return

            operators.follow_up("first", "apply")
            assert not operators.refusal


@pytest.mark.long
@pytest.mark.parametrize("is_held", [False, True], ids=["before the upgrade", "on hold"])
@pytest.mark.parametrize(("first", "second"), list(itertools.permutations(REQUESTS, 2)))
def test_an_interrupted_apply_can_be_repeated_with_every_other_flag(first, second, is_held) -> None:
    for step in itertools.count(1):
        with three_hosts_to_upgrade() as operators:
            if is_held:
                operators.follow_up("first", "apply", "hold")
            operators.follow_up("first", step, first)
            if operators.changes_left:  # the command ended before this step
                return

            can_go_back = bool(operators.effective_holds())
            operators.follow_up("first", "apply", second)
            if second == "hold":
                assert not operators.refusal
                operators.follow_up("first", "apply", "rollback")
            if second in ("hold", "rollback"):
                assert bool(operators.refusal) != can_go_back

            operators.follow_up("first", "apply")
            assert not operators.refusal


@pytest.mark.long
@pytest.mark.parametrize("stage", ["hold", "rollback", "finalize"])
@pytest.mark.parametrize("command", ["apply", "add", "restore"])
def test_the_loss_of_any_file_leaves_the_upgrade_as_it_is(stage: str, command: str) -> None:
    for number in itertools.count():
        with three_hosts_to_upgrade() as operators:
            site = operators.site
            for request in ("hold", stage):
                operators.follow_up("first", "apply", request)
            files = files_of(site.path)
            kv1 = site.hosts["kv1"]
            if number == len(files):
                return
            before = kv1.installed.wheel_digest, kv1.announced_level()

            print(f"without {files[number]}")
            operators.lose_file("first", number, "nothing")
            if command != "apply":
                run(operators, command, "first", "nothing")
            operators.follow_up("first", "apply")

            if files[number].name != "ca-key.pem":  # no host has that
                if operators.refusal:
                    assert "kv cluster adopt" in operators.refusal
                    operators.adopt("first", "kv1", interruption=None, then="apply")
                assert not operators.refusal
            assert (kv1.installed.wheel_digest, kv1.announced_level()) == before
