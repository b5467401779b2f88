"""The Kubernetes objects that are generated from a [service.NAME] table."""

import base64
import json
import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner

from kvcli.main import cli, run
from kvfleet.deploy.releases import DeploymentStatus, DeploymentStrategy, ServiceSpec
from kvfleet.kubernetes import releases
from kvfleet.kubernetes.manifest import Workload, render_objects, render_secret, unmapped_fields
from kvfleet.process import shim
from kvstore.errors import BadRequest
from tests.support.steady import PATIENCE_S, wait_for

LOCKED_REQUIREMENTS = "shop==1.4 --hash=sha256:00\n"


def spec_of(**table: Any) -> ServiceSpec:
    return msgspec.convert({"command": "exec shop"} | table, ServiceSpec)


def objects(requirements: str = "", **table: Any) -> dict[str, Any]:
    return {each["kind"]: each for each in render_objects("shop", Workload(spec_of(**table), "3.12", requirements))}


def pod(requirements: str = "", **table: Any) -> dict[str, Any]:
    return objects(requirements, **table)["Deployment"]["spec"]["template"]["spec"]


def test_a_worker_gets_no_service_and_a_routed_service_gets_an_ingress() -> None:
    assert list(objects()) == ["Deployment"]
    assert list(objects(health="/up")) == ["Deployment", "Service"]
    for route, host, path in (("Shop.example/api", "shop.example", "/api"), ("/a", None, "/a"), ("*.b", "*.b", "/")):
        (rule,) = objects(route=route)["Ingress"]["spec"]["rules"]
        assert (rule.get("host"), rule["http"]["paths"][0]["path"]) == (host, path)


def test_the_readiness_probe_sends_the_host_of_the_route() -> None:
    (container,) = pod(health="/up", route="shop.example", port=9000)["containers"]
    headers = [{"name": "Host", "value": "shop.example"}, {"name": "X-Forwarded-Proto", "value": "https"}]
    assert container["readinessProbe"]["httpGet"] == {"path": "/up", "port": "http", "httpHeaders": headers}
    assert container["ports"] == [{"name": "http", "containerPort": 9000}]
    assert {"name": "PORT", "value": "9000"} in container["env"]
    assert pod(port=9000)["containers"][0]["readinessProbe"]["tcpSocket"] == {"port": "http"}


def test_deployment_strategy_is_mapped_to_kubernetes() -> None:
    strategy = {"max_surge": 2, "max_unavailable": 1, "min_ready_s": 2.5, "deadline_s": 2}
    deployment = objects(strategy=strategy)["Deployment"]["spec"]
    assert deployment["strategy"]["rollingUpdate"] == {"maxSurge": 2, "maxUnavailable": 1}
    assert (deployment["minReadySeconds"], deployment["progressDeadlineSeconds"]) == (3, 4)
    assert objects(strategy={"strategy_type": "recreate"})["Deployment"]["spec"]["strategy"] == {"type": "Recreate"}


def test_settings_object_is_named_after_its_content() -> None:
    first, reordered, other = (
        objects(env=env) for env in ({"A": "1", "B": "2"}, {"B": "2", "A": "1"}, {"A": "1", "B": "3"})
    )

    assert first == reordered
    assert first["ConfigMap"]["immutable"]
    assert first["ConfigMap"]["metadata"]["name"] != other["ConfigMap"]["metadata"]["name"]
    assert first["Deployment"]["spec"]["template"] != other["Deployment"]["spec"]["template"]


def test_locked_versions_are_installed_unless_there_is_an_image() -> None:
    assert objects(LOCKED_REQUIREMENTS)["ConfigMap"]["data"] == {"requirements.txt": LOCKED_REQUIREMENTS}
    (installer,) = pod(LOCKED_REQUIREMENTS)["initContainers"]
    assert installer["image"] == pod(LOCKED_REQUIREMENTS)["containers"][0]["image"] == "python:3.12-slim"
    assert "--require-hashes" in installer["command"][-1]

    with_image = pod(LOCKED_REQUIREMENTS, image="shop:1", command="")
    assert "initContainers" not in with_image
    assert "command" not in with_image["containers"][0]


def test_a_command_reaches_the_shell_as_it_was_written() -> None:
    command = pod(command="echo $PORT $$ $(PORT)")["containers"][0]["command"]
    assert command[-1] == "echo $PORT $$$ $$(PORT)"


@pytest.mark.parametrize("text", ["{worker}", "cd / && {worker} | cat", "exec {worker}"])
def test_shell_command_receives_sigterm_as_pid_1(text: str, tmp_path: Path) -> None:
    isolated = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    if shutil.which("unshare") is None or subprocess.run([*isolated, "true"], capture_output=True).returncode:
        pytest.skip("needs a PID namespace")

    script = "trap 'touch stopped; exit' TERM; touch started; while :; do sleep 0.05; done"
    script = f"cd {shlex.quote(str(tmp_path))} || exit; {script}"
    command = pod(command=text.format(worker=f"sh -c {shlex.quote(script)}"))["containers"][0]["command"]

    with subprocess.Popen([*isolated, *(word.replace("$$", "$") for word in command)]) as runtime:
        try:
            wait_for((tmp_path / "started").exists)
            os.kill(*shim.children(runtime.pid), signal.SIGTERM)
            runtime.wait(PATIENCE_S)
        finally:
            runtime.kill()

    assert (tmp_path / "stopped").exists()


def test_deadline_limits_the_time_without_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    def rollout(pods_that_start: int) -> str:
        """The outcome of a rollout of six pods, in which one more pod becomes ready every 10 s."""
        now = [0]
        clock = Mock(monotonic=lambda: now[0], sleep=lambda _: now.append(now.pop() + 1))
        monkeypatch.setattr(releases, "time", clock)

        ready = {"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}
        shop_releases = releases.Releases(Mock(get=lambda *_: [ready] * min(now[0] // 10, pods_that_start)), "shop")
        monkeypatch.setattr(shop_releases, "_is_rolled_out", lambda _: min(now[0] // 10, pods_that_start) == 6)

        strategy = DeploymentStrategy(min_ready_s=4, deadline_s=12)
        return shop_releases._await_rollout(Workload(ServiceSpec(image="shop", replicas=6, strategy=strategy), "3.12"))

    assert rollout(pods_that_start=6) == ""
    assert rollout(pods_that_start=5) == "not ready within 12 s"


def test_the_crash_of_a_service_with_secrets_is_shown_but_not_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    output = "cannot use postgres://ann:hunter2@db\nthe password hunter2 is wrong"
    last = {"terminated": {"exitCode": 1, "reason": "Error", "message": output}}
    waiting = {"waiting": {"reason": "CrashLoopBackOff"}}
    crashed = {"name": "service", "restartCount": 3, "state": waiting, "lastState": last}
    found = {
        "pods": [{"metadata": {"name": "a"}, "status": {"containerStatuses": [crashed]}}],
        "secrets": [render_secret("shop", {"DATABASE": "postgres://ann:hunter2@db"})],
    }
    kubectl = Mock(get=lambda kind, *_: found.get(kind, []), run=Mock(return_value=output))
    shop_releases = releases.Releases(kubectl, "shop")
    monkeypatch.setattr(shop_releases, "_is_rolled_out", lambda _: False)
    workload = Workload(ServiceSpec(image="shop"), "3.12", secret="shop-secrets")

    failed = shop_releases.wait(releases.Release(1, workload, DeploymentStatus.IN_PROGRESS))
    assert "hunter2" not in str(kubectl.run.mock_calls)
    assert "FallbackToLogsOnError" not in str(render_objects("shop", workload))
    assert failed.reason.endswith("CrashLoopBackOff: Error, exit code 1")
    assert failed.log == ("cannot use ***", "the password hunter2 is wrong")


def test_scaling_policy_becomes_an_autoscaler_that_owns_the_replica_count() -> None:
    scaling = {"min_replicas": 2, "max_replicas": 9, "cpus": 0.5}
    scaled = objects(scaling=scaling, memory_mib=64)
    autoscaler = scaled["HorizontalPodAutoscaler"]["spec"]

    assert "replicas" not in scaled["Deployment"]["spec"]
    assert (autoscaler["minReplicas"], autoscaler["maxReplicas"]) == (2, 9)
    assert [each["resource"]["target"]["averageUtilization"] for each in autoscaler["metrics"]] == [80, 80]
    assert [step["policies"][0]["value"] for step in autoscaler["behavior"].values()] == [50, 30]
    assert pod(scaling=scaling)["containers"][0]["resources"] == {"requests": {"cpu": "500m"}}
    assert list(objects(scaling=scaling | {"dry_run": True})) == ["Deployment"]


def test_callers_become_a_network_policy_without_an_ingress() -> None:
    restricted = objects(route="shop.example", callers=["web"])
    assert list(restricted) == ["Deployment", "Service", "NetworkPolicy"]
    web = {"podSelector": {"matchLabels": {"app.kubernetes.io/name": "web"}}}
    assert restricted["NetworkPolicy"]["spec"]["ingress"] == [{"from": [web]}]
    assert objects(route="shop.example", callers=[])["NetworkPolicy"]["spec"]["ingress"] == []
    assert unmapped_fields(spec_of(route="shop.example", callers=["web"])) == ["route"]
    assert "NetworkPolicy" not in objects(route="shop.example", callers=["web"], callers_dry_run=True)


def test_service_that_no_pod_could_run_is_refused() -> None:
    with pytest.raises(BadRequest, match="cannot install 'file:///shop.whl'"):
        objects("shop @ file:///shop.whl --hash=sha256:00\n")
    with pytest.raises(BadRequest, match="command"):
        objects(command="")
    with pytest.raises(BadRequest, match="must begin with a letter"):
        render_objects("1shop", Workload(spec_of(port=80), "3.12"))


def test_fields_without_a_kubernetes_equivalent_are_reported() -> None:
    assert unmapped_fields(spec_of(health="/up", replicas=2, user="1000", image="shop:1", directory="/app")) == []
    spec = spec_of(user="www-data", directory="/app", hosts=["web-*"], single=True, check={"ttl_s": 5})
    assert sorted(unmapped_fields(spec)) == ["check.ttl_s", "directory", "hosts", "user"]


def test_the_command_prints_a_list_and_warns_on_standard_error(tmp_path: Path) -> None:
    (tmp_path / "shop.toml").write_text('[service.shop]\nimage = "shop:1"\nbalance = "source"\n')
    (tmp_path / "secrets").write_text("PASSWORD=hunter22\n")
    arguments = ["-f", str(tmp_path / "shop.toml"), "--secrets", str(tmp_path / "secrets"), "--image", "shop:2"]

    done = CliRunner().invoke(cli, ["deploy", "manifest", "shop", *arguments])
    assert done.exit_code == 0, done.output

    secret, deployment = json.loads(done.stdout)["items"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    assert base64.b64decode(secret["data"]["PASSWORD"]) == b"hunter22"
    assert container["image"] == "shop:2"
    assert container["envFrom"] == [{"secretRef": {"name": secret["metadata"]["name"]}}]
    assert done.stderr == "kv: [service.shop]: no counterpart in Kubernetes for 'balance'\n"


@pytest.mark.parametrize(
    ("line", "exit_code"),
    [
        ("encrypted = true", 7),
        ('release = "migrate"', 7),
        ("body_mib = 1", 7),
        ("sticky = true", 7),
        ('hosts = ["shop-*"]', 7),
        ('stop_signal = "QUIT"', 7),
        ('strategy = {strategy_type = "canary"}', 7),
        ("log_mib = 1", 0),
        ('build = "make"', 0),
        ('tags = ["blue"]', 0),
    ],
)
def test_a_field_that_protects_or_changes_data_is_not_dropped(tmp_path: Path, capfd, line: str, exit_code: int) -> None:
    (tmp_path / "shop.toml").write_text(f'[service.shop]\nimage = "shop:1"\nroute = "shop.example"\n{line}\n')

    assert run(["deploy", "manifest", "shop", "-f", str(tmp_path / "shop.toml")]) == exit_code

    printed = capfd.readouterr()
    assert bool(printed.out) == (exit_code == 0)
    assert (f"without '{line.split()[0]}" in printed.err) == (exit_code != 0)


def test_a_second_pod_of_a_single_service_is_not_scheduled() -> None:
    deployment = objects(single=True)["Deployment"]["spec"]
    (rule,) = deployment["template"]["spec"]["affinity"]["podAntiAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]

    assert rule == {"labelSelector": deployment["selector"], "topologyKey": "kubernetes.io/os"}
    assert "affinity" not in objects()["Deployment"]["spec"]["template"]["spec"]
