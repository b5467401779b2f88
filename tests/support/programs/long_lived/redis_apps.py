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


def install(deployment):
    """Returns the folder of all libraries, that of the Python programs, and that of the other languages."""
    pytest.importorskip("lupa")
    libraries = Path(os.environ.get("KV_TEST_JOBS") or deployment.folder / "libraries")
    programs = job_libraries.install(libraries)
    toolchains = install_other_languages(libraries / "sentinel-clients")
    if programs is None or toolchains is None:
        pytest.skip("needs cluster/install-extras.sh --jobs DIR, and --sentinel-clients DIR/sentinel-clients")
    return libraries, programs, toolchains


def start(deployment, _request):
    libraries, programs, toolchains = install(deployment)
    try:
        install_extra("--events", libraries / "events", "bin/faststream")
    except MissingProgram as missing:
        pytest.skip(f"needs FastStream: {missing}")

    rounds = {"redis-py": start_redis_py(deployment)}
    for app in ledger_applications(deployment, programs, toolchains):
        start_jobs(deployment, app)
        rounds[app.library] = partial(run_job, app)
    for library, python in (("limits", programs / "python"), ("faststream", libraries / "events/bin/python")):
        url = admit(deployment, library)["JOBS_URL"]
        rounds[library] = deployment.spawn(python, DEFAULTS / "python_rounds.py", library, url).run_round
    rounds["bullmq"] = start_bullmq(deployment, libraries)
    return rounds


def start_reconnecting(deployment, _request):
    libraries, programs, _ = install(deployment)
    return {
        "redis-py": start_redis_py(deployment),
        "pipelines": start_pipelines(deployment),
        "celery": start_celery(deployment, programs),
        "bullmq": start_bullmq(deployment, libraries),
        "ioredis": start_subscriber(deployment, "ioredis", libraries),
        "node-redis": start_subscriber(deployment, "redis", libraries / "sentinel-clients"),
        "node-redis 4": start_subscriber(deployment, "redis4", libraries / "sentinel-clients"),
    }


def start_bullmq(deployment, libraries):
    variables = admit(deployment, "bullmq") | {"NODE_PATH": str(libraries / "node_modules")}
    return deployment.spawn("node", DEFAULTS / "bullmq_rounds.cjs", **variables).run_round


def start_celery(deployment, programs):
    url = admit(deployment, "celery")["JOBS_URL"]
    app = job_libraries.Application("celery", programs, url, deployment.folder / "celery")
    start_jobs(deployment, app)

    def run_round(number):
        assert app.starts == 1, app.log("worker")[-2_000:]
        run_job(app, number)
        assert not job_libraries.unexplained_repetitions(app.events(), deployment.faults)

    return run_round


def start_subscriber(deployment, package, installed):
    """A Node.js program that subscribes once, to the channel with the name of its package."""
    password = deployment.admit(package, "--channels", package)
    url = f"redis://{package}:{quote(password, safe='')}@{deployment.survivor.redis}"
    script = DEFAULTS / "subscriber_rounds.cjs"
    return deployment.spawn("node", script, package, url, NODE_PATH=str(installed / "node_modules")).run_round


def start_pipelines(deployment):
    """redis-py repeats a whole pipeline after LOADING. Each round checks the counters of all rounds so far."""
    login = {"username": "pipelines", "password": deployment.admit("pipelines", "--redis-db", "12")}
    client = deployment.enter_context(Redis(HOST, deployment.survivor.redis_port, db=12, **login))

    def run_round(number):
        pipeline = client.pipeline(transaction=False)
        for position in range(10):
            pipeline.llen("jobs").incr(f"count:{number}:{position}")
        pipeline.execute()
        assert set(client.mget(client.keys("count:*"))) == {b"1"}, "a write was repeated"

    return run_round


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


def start_jobs(deployment, app):
    deployment.enter_context(closing(app))
    app.stdin = subprocess.PIPE
    app.produce(1_000_000, 0)
    app.supervise()


def run_job(app, _number):
    """Let the producer send one job, and wait until it has run. The round fails if a worker has to be restarted."""
    earlier = app.jobs("sent")
    starts = app.starts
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
        while (message := subscriber.get_message(timeout=PATIENCE_S))["data"] != b"%d" % number:
            # Other messages are of rounds that have failed.
            assert message["type"] != "subscribe", "the subscriber has reconnected, and may have missed the message"

    return run_round
