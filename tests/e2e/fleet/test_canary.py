"""Canary and blue-green deployments through a real HAProxy, under load."""

import json
import time
from collections import Counter
from pathlib import Path

import pytest

from kvcluster.pytest_plugin import ClusterFactory
from tests.support.fleet.proxied import ProxiedHost, needs_haproxy, proxied_host, steady_requests
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, needs_haproxy]
CANARY = 'strategy_type = "canary", watch_s = 600'
BLUE_GREEN = 'strategy_type = "blue_green", watch_s = 600'


def request_shares(host: ProxiedHost, results: list[tuple[float, int, str]]) -> dict[str, float]:
    """The fraction of 1,000 requests that each release serves while the new release is under observation."""
    wait_for(lambda: json.loads(host.kv("deploy", "status", "-o", "json"))["shop"]["watch"], within_s=120)
    first = len(results) + 200
    wait_for(lambda: len(results) >= first + 1_000, within_s=120)
    counts = Counter(instance.split("-")[1] for _, _, instance in results[first : first + 1_000])
    return {release: count / 1_000 for release, count in counts.items()}


def test_faulty_canary_is_rolled_back_and_good_releases_are_promoted(
    kv_cluster: ClusterFactory, tmp_path: Path
) -> None:
    with proxied_host(tmp_path, kv_cluster(1).endpoints[0]) as host:
        host.deploy("shop", "replicas = 2", strategy=CANARY)
        with steady_requests(host, "shop", "/", per_s=200) as results:
            output = host.deploy("shop", 'replicas = 2\nenv = {FAIL_EVERY = "5"}', strategy=CANARY, code=4)
            assert "rejected by HAProxy on web: " in output
            time.sleep(3)

        canary_times = [at for at, _, instance in results if instance.startswith("shop-2-")]
        failed = [code for _, code, _ in results if code != 200]
        print(f"the canary got requests for {max(canary_times) - min(canary_times):.1f} s; {len(failed)} failed")
        assert set(failed) == {500}
        assert len(failed) <= 20

        with steady_requests(host, "shop", "/", per_s=200) as results:
            host.deploy("shop", "replicas = 2", "--detach", strategy=CANARY)
            assert request_shares(host, results) == pytest.approx({"1": 0.9, "3": 0.1}, abs=0.02)
            assert "success" in host.kv("deploy", "promote", "shop")

            host.deploy("shop", 'replicas = 2\nenv = {NEW = "1"}', "--detach", strategy=BLUE_GREEN)
            assert request_shares(host, results) == {"4": 1.0}
            assert "success" in host.kv("deploy", "rollback", "shop")

        assert {code for _, code, _ in results} == {200}
        host.kv("deploy", "promote", "shop", code=7)
