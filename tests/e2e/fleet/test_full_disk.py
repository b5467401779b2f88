"""An agent, HAProxy and a service on a file system that is really full."""

import os
import signal
import subprocess

import pytest

from kvfleet.process.supervisor import Supervisor
from tests.support.fleet.proxied import ProxiedHost, needs_haproxy, proxied_host, running_agent
from tests.support.steady import wait_for

pytestmark = [pytest.mark.long, pytest.mark.root, needs_haproxy]


@pytest.fixture
def small_disk(tmp_path):
    """The data directory of an agent that runs in `tmp_path`/lb."""
    path = tmp_path / "lb" / "kv-agent"
    path.mkdir(parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", path]).returncode:
        pytest.skip("cannot mount a tmpfs")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(disk):
    subprocess.run(["sh", "-c", "cat /dev/zero >> other"], cwd=disk, capture_output=True)
    assert os.statvfs(disk).f_bavail == 0


def test_haproxy_follows_the_instances_and_restarts_on_a_full_disk(steady_cluster, small_disk, tmp_path):
    endpoints = ",".join(steady_cluster(1).endpoints)
    lb = ProxiedHost(small_disk.parent, endpoints, settings="", name="lb")
    tasks = Supervisor(small_disk / "tasks")

    def wait_until_served_by(release):
        wait_for(lambda: f"shop-{release}-" in lb.curl("shop", "/")[1])

    with proxied_host(tmp_path, endpoints) as web:
        try:
            with running_agent(lb):
                web.deploy("shop", 'hosts = ["web"]')
                wait_until_served_by(1)
            fill(small_disk)

            with running_agent(lb):
                web.kv("restart", "shop")
                wait_until_served_by(2)
                assert "haproxy.cfg cannot be written" in web.kv("get", "fleet/status/lb")

                # It restarts from the outdated file.
                os.killpg(tasks.status("haproxy-1").pid, signal.SIGKILL)
                wait_for(lambda: tasks.status("haproxy-1").exits)
                wait_until_served_by(2)

                # A new route needs a reload, and must not delay the servers of the existing one.
                web.deploy("news", 'hosts = ["web"]', "--detach")
                wait_for(lambda: web.curl("news", "/")[0] == 200)
                web.kv("restart", "shop", "--detach")
                wait_until_served_by(3)

                (small_disk / "other").unlink()
                wait_for(lambda: lb.curl("news", "/")[0] == 200)
                wait_for(lambda: "cannot be written" not in web.kv("get", "fleet/status/lb"))
        finally:
            lb.kv("agent", "--stop")
