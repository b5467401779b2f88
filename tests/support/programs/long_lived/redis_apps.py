"""Applications of Redis libraries. Their connections have addresses and a login, and no other settings.

The libraries of other languages and redis-py find the leader through Sentinel. The others take the URL of one node.
KV_TEST_JOBS names a folder in which the libraries are kept.
"""

import os
import shutil
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest
from redis import Redis, Sentinel

from kvcluster.topology import HOST
from tests.support.programs import job_libraries
from tests.support.programs.app_users import admit_options
from tests.support.programs.extras import MissingProgram, install_extra
from tests.support.programs.sentinel_fleet import (
    OTHER_LANGUAGES,
    OtherLanguageApplication,
    SentinelApplication,
    install_other_languages,
)
from tests.support.steady import PATIENCE_S, wait_for

DEFAULTS = Path(__file__).with_name("redis_defaults")


def start(deployment, _request):
    pytest.importorskip("lupa")
    libraries = Path(os.environ.get("KV_TEST_JOBS") or deployment.folder / "libraries")
    programs = job_libraries.install(libraries)
    toolchains = install_other_languages(libraries / "sentinel-clients")
    if programs is None or toolchains is None:
        pytest.skip("needs cluster/install-extras.sh --jobs DIR, and --sentinel-clients DIR/sentinel-clients")
    try:
        install_extra("--events", libraries / "events", "bin/faststream")
    except MissingProgram as missing:
        pytest.skip(f"needs FastStream: {missing}")

    rounds = {"redis-py": start_redis_py(deployment)}
    for app in ledger_applications(deployment, programs, toolchains):
        deployment.enter_context(closing(app))
        app.stdin = subprocess.PIPE
        app.produce(1_000_000, 0)
        app.supervise()
        rounds[app.library] = partial(run_job, app)
    for library, python in (("limits", programs / "python"), ("faststream", libraries / "events/bin/python")):
        url = admit(deployment, library)["JOBS_URL"]
        rounds[library] = deployment.spawn(python, DEFAULTS / "python_rounds.py", library, url).run_round
    variables = admit(deployment, "bullmq") | {"NODE_PATH": str(libraries / "node_modules")}
    rounds["bullmq"] = deployment.spawn("node", DEFAULTS / "bullmq_rounds.cjs", **variables).run_round
    return rounds


def admit(deployment, library):
    """Create the restricted user of a library, and return the environment variables of its application."""
    options = admit_options(library)
    password = deployment.admit(library, *options)
    database = options[options.index("--redis-db") + 1]
    return {
        "JOBS_URL": f"redis://{library}:{quote(password, safe='')}@{deployment.survivor.redis}/{database}",
        "REDIS_NODES": ",".join(node.redis for node in deployment.nodes),
        "REDIS_USER": library,
        "REDIS_PASSWORD": password,
    }


def ledger_applications(deployment, programs, toolchains):
    folder = deployment.folder
    configure = partial(shutil.copytree, DEFAULTS, dirs_exist_ok=True)
    for library in OTHER_LANGUAGES:
        yield OtherLanguageApplication(library, toolchains, admit(deployment, library), folder / library, configure)
    for library in ("django", "channels", "ioredis"):
        yield SentinelApplication(library, programs, admit(deployment, library), folder / library, configure)
    for library in job_libraries.WORKERS:
        yield job_libraries.Application(library, programs, admit(deployment, library)["JOBS_URL"], folder / library)


def run_job(app, _number):
    """Let the producer send one job, and wait until it has run. A worker that has exited is restarted, and fails it."""
    earlier, starts = app.jobs("sent"), app.starts
    os.write(app.producer.stdin.fileno(), b"\n")

    def has_run():
        app.supervise()
        assert app.starts == starts, app.log("worker")[-2_000:]
        assert app.producer.poll() is None, app.log("producer")[-2_000:]
        assert app.jobs("failed") <= earlier, app.log("producer")[-2_000:]
        assert not app.jobs("lost")
        return (app.jobs("acknowledged") & app.jobs("ran")) - earlier

    wait_for(has_run)


def start_redis_py(deployment):
    password = deployment.admit("redis-py", "--redis-db", "15", "--channels", "rounds")
    login = {"username": "redis-py", "password": password}
    sentinel = Sentinel([(HOST, node.redis_port) for node in deployment.nodes], sentinel_kwargs=login)
    for each in sentinel.sentinels:
        deployment.enter_context(each)
    client = deployment.enter_context(sentinel.master_for("mymaster", db=15, **login))
    survivor = deployment.enter_context(Redis(HOST, deployment.survivor.redis_port, **login))
    subscriber = deployment.enter_context(survivor.pubsub())
    subscriber.subscribe("rounds")
    assert subscriber.get_message(timeout=PATIENCE_S)["type"] == "subscribe"

    def run_round(number):
        with client.lock(f"lock:{number}", timeout=PATIENCE_S):
            count, _ = client.pipeline().incr(f"count:{number}").publish("rounds", number).execute()
        assert count == 1
        while subscriber.get_message(timeout=PATIENCE_S)["data"] != b"%d" % number:
            pass  # of a round that has failed

    return run_round
