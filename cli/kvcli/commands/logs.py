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
    """Return the last lines of the instances on other hosts, by instance id. Hosts that do not respond are named in a
    message.
    """
    from kvfleet.client import NoAgent
    from kvfleet.deploy.remote_logs import read_logs
    from kvstore.errors import KvError, LocalError

    services = {OF_RELEASE.sub("", name) for name in names}
    try:
        here = _request("/v1/agent")["name"]
        # From the agent's memory: for what runs on this host alone the store is not needed.
        hosts = {
            name: {each["host_name"] for each in _request(f"/v1/services/{quote(name, safe='')}")["instances"]} - {here}
            for name in services
        }
    except NoAgent:
        here, hosts = "", {name: {""} for name in services}
    logs_by_id: dict[str, list[str]] = {}
    for name in sorted(services):
        if not hosts[name]:
            continue
        silent, why = hosts[name] - {""}, ""
        try:
            responses = run_with_client(partial(read_logs, name=name, lines=lines, exclude_host=here))
            silent = (silent - responses.keys()) | {host for host, response in responses.items() if response is None}
            for response in responses.values():
                logs_by_id |= {
                    task_id: each for task_id, each in (response or {}).items() if {name, task_id} & {*names}
                }
        except (KvError, LocalError) as error:
            if not silent:
                raise
            why = f" ({error})"
        if silent:
            output.message(f"{name} also runs on {', '.join(sorted(silent))}; read it there: kv logs {name}{why}")
    return logs_by_id
