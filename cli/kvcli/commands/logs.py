"""`kv logs`: what services print, on this host and, if they are deployed, on others."""

from functools import partial
from typing import Any
from urllib.parse import quote

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.fleet.agent_calls import run_with_agent
from kvcli.fleet.log_lines import directories, service_of, write
from kvcli.help.node_pointers import node_pointer, pointing_to_nodes
from kvcli.help.pages import command
from kvcli.options import global_options, run_with_client


@command(short_help="What services print.")
@click.argument("names", metavar="[SERVICE|ID]...", nargs=-1)
@click.option("-f", "--follow", is_flag=True, help="Continue with each new line.")
@click.option("-n", "--lines", type=click.IntRange(0), default=20, show_default=True, help="So many of each.")
@click.option("-t", "--timestamps", is_flag=True, help="With -f: the time before each new line.")
@click.option("--checks", is_flag=True, help="With -f: also lines about health checks.")
@global_options
def logs(names: tuple[str, ...], follow: bool, lines: int, timestamps: bool, checks: bool) -> int:
    """Print the last log lines of the named services, or of all services of this host. For a named deployed service,
    the instances on other hosts are included. Files are read with your own permissions. Exit code 1 if there are no
    logs.
    """
    if follow:
        import asyncio

        from kvcli.fleet import log_following

        try:
            with pointing_to_nodes(names):
                return asyncio.run(log_following.follow(names, lines, timestamps=timestamps, checks=checks))
        except KeyboardInterrupt:  # the usual way to leave it
            return Exit.INTERRUPTED
    if timestamps:
        raise click.UsageError("-t needs -f: only new lines get a time")
    with pointing_to_nodes(names):
        return _print_last_lines(names, lines)


def _print_last_lines(names: tuple[str, ...], lines: int) -> int:
    from kvfleet.client import NoAgent
    from kvfleet.process.logs import last_lines

    agent_error: NoAgent | None = None
    try:
        tasks = _request("/v1/tasks")["tasks"]
    except NoAgent as error:
        if not names:
            raise
        tasks = []  # a named service may still run on other hosts
        agent_error = error

    logs_by_id = {task_id: last_lines(path, lines) for task_id, path in directories(tasks, names).items()}
    logs_by_id |= _remote_logs(names, lines)
    for task_id, task_lines in sorted(logs_by_id.items()):
        write(task_id, task_lines, with_id=len(logs_by_id) > 1)

    services = {task["service"] for task in tasks} | {service_of(task_id) for task_id in logs_by_id}
    for name in names:
        if name not in services and name not in logs_by_id:
            problem = f"no logs of {name!r} were found" + (f", and {agent_error}" if agent_error else "")
            output.message(node_pointer(name) or problem)
    return Exit.OK if logs_by_id else Exit.ABSENT


def _request(path: str) -> Any:
    return run_with_agent(lambda agent: agent.request("GET", path))


def _remote_logs(names: tuple[str, ...], lines: int) -> dict[str, list[bytes]]:
    """Return the last lines of the named services and instances on other hosts, by instance id."""
    return {
        task_id: [line.encode() for line in task_lines]
        for service in sorted({service_of(name) for name in names})
        for task_id, task_lines in _remote_logs_of_service(service, lines).items()
        if service in names or task_id in names
    }


def _remote_logs_of_service(service: str, lines: int) -> dict[str, list[str]]:
    from kvfleet.client import NoAgent

    try:
        this_host = _request("/v1/agent")["name"]
        instances = _request(f"/v1/services/{quote(service, safe='')}")["instances"]
    except NoAgent:
        return _read_through_store(service, lines, expected_hosts=set())

    other_hosts = {instance["host_name"] for instance in instances} - {this_host}
    if not other_hosts:
        return {}  # so the logs of a local service can be read while the store is down
    return _read_through_store(service, lines, expected_hosts=other_hosts, exclude_host=this_host)


def _read_through_store(
    service: str, lines: int, *, expected_hosts: set[str], exclude_host: str = ""
) -> dict[str, list[str]]:
    """Request the logs of `service` from its hosts, and name those that do not respond in a message."""
    from kvfleet.deploy.remote_logs import read_logs
    from kvstore.errors import KvError, LocalError

    try:
        responses = run_with_client(partial(read_logs, name=service, lines=lines, exclude_host=exclude_host))
    except (KvError, LocalError) as error:
        if not expected_hosts:
            raise
        output.message(f"{_advice(service, expected_hosts)} ({error})")
        return {}

    logs_by_id: dict[str, list[str]] = {}
    silent_hosts = expected_hosts | responses.keys()
    for host, response in responses.items():
        if response is not None:
            logs_by_id |= response
            silent_hosts.remove(host)
    if silent_hosts:
        output.message(_advice(service, silent_hosts))
    return logs_by_id


def _advice(service: str, hosts: set[str]) -> str:
    return f"{service} also runs on {', '.join(sorted(hosts))}; read it there: kv logs {service}"
