"""`kv logs`: what services print, on this host and, if they are deployed, on others."""

from functools import partial
from typing import Any
from urllib.parse import quote

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.fleet.log_lines import OF_RELEASE, directories, write
from kvcli.help.pages import command
from kvcli.options import global_options, run_with_client, settings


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
    from kvfleet.process.logs import last_lines

    if follow:
        import asyncio

        from kvcli.fleet import log_following

        try:
            return asyncio.run(log_following.follow(names, lines, timestamps=timestamps, checks=checks))
        except KeyboardInterrupt:  # the usual way to leave it
            return Exit.INTERRUPTED
    if timestamps:
        raise click.UsageError("-t needs -f: only new lines get a time")
    tasks, no_agent = _tasks(needed=not names)
    last = {task_id: last_lines(home, lines) for task_id, home in directories(tasks, names).items()}
    elsewhere = _remote_logs(names, lines) if names else {}
    last |= {task_id: [line.encode() for line in each] for task_id, each in elsewhere.items()}
    for task_id, each in sorted(last.items()):
        write(task_id, each, len(last) > 1)
    known = {*last, *(OF_RELEASE.sub("", task_id) for task_id in last), *(each["service"] for each in tasks)}
    for name in names:
        if name not in known:
            output.message(f"no logs of {name!r} were found" + (f", and {no_agent}" if no_agent else ""))
    return Exit.OK if last else Exit.ABSENT


def _tasks(*, needed: bool) -> tuple[list[dict[str, Any]], str]:
    """Return the current and past tasks of this host. Without an agent, raise if `needed`, else return none and the
    reason.
    """
    from kvfleet.client import NoAgent

    try:
        return _request("/v1/tasks")["tasks"], ""
    except NoAgent as error:
        if needed:
            raise
        return [], str(error)


def _request(path: str) -> Any:
    import asyncio

    from kvfleet.client import AgentClient

    async def request() -> Any:
        async with AgentClient(timeout_s=settings().timeout_s) as agent:
            return await agent.request("GET", path)

    return asyncio.run(request())


def _remote_logs(names: tuple[str, ...], lines: int) -> dict[str, list[str]]:
    """Return the last lines of the named services and instances on other hosts, by instance id."""
    return {
        task_id: task_lines
        for service in sorted({OF_RELEASE.sub("", name) for name in names})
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
