"""`kv deploy kubernetes` and `kv deploy manifest`: a table [service.NAME] in a Kubernetes cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import command, group
from kvcli.options import global_options, output_mode, run_with_client
from kvcli.output import Mode, visible

if TYPE_CHECKING:
    from kvfleet.kubernetes.manifest import Workload
    from kvfleet.kubernetes.releases import Release, Releases
    from kvstore.client import AsyncClient


_NEEDS_IMAGE: Final = "{name!r} is built from a project, which pods cannot install: build an image, and give --image"

_detach = click.option("--detach", is_flag=True, help="Do not wait for the rollout.")


def _cluster_options[F: Callable[..., Any]](function: F) -> F:
    function = click.option("--context", metavar="NAME", help="Of kubectl. [default: the current one]")(function)
    return click.option("-n", "--namespace", metavar="NAME", help="[default: that of the context]")(function)


def _source_options[F: Callable[..., Any]](function: F) -> F:
    files = completing.files
    for option in (
        click.option("--secrets", metavar="FILE", shell_complete=files, help="Secret variables, as in a .env file."),
        click.option("--image", metavar="IMAGE", help="In place of the table's image or package."),
        click.option("-f", "--file", "path", metavar="FILE", shell_complete=files, help="TOML: [service.NAME]."),
    ):
        function = option(function)
    return function


@group(short_help="Deploy to a Kubernetes cluster.")
def kubernetes() -> None:
    """Deploy to a Kubernetes cluster, by kubectl and with its configuration. No store is needed."""


@kubernetes.command(short_help="Apply a new release.")
@click.argument("name", metavar="[SERVICE]", required=False)
@_source_options
@_cluster_options
@_detach
@global_options
def apply(
    name: str | None, path: str | None, image: str | None, secrets: str | None, detach: bool, **cluster_options: Any
) -> int:
    """Deploy a service of FILE, or the release that the store has of it, and wait until it is complete. Secrets stay as
    they were unless --secrets is given. If it fails, the last complete release is applied again and the exit code is 4.
    """
    name, workload, variables, missing = _source(name, path, image, secrets)
    releases = _releases(name, **cluster_options)
    if missing and variables is None:
        missing -= releases.kept_secrets()
    _refuse_missing_secrets(missing)
    return _follow(releases, name, releases.deploy(workload, variables), detach)


@kubernetes.command(short_help="Go back to an earlier release.")
@click.argument("name", metavar="SERVICE")
@click.option("--to", "number", type=click.IntRange(1), metavar="RELEASE", help="[default: the last complete one]")
@_cluster_options
@_detach
@global_options
def rollback(name: str, number: int | None, detach: bool, **cluster_options: Any) -> int:
    """Apply an earlier release again, with the packages, settings and secrets that it had."""
    releases = _releases(name, **cluster_options)
    return _follow(releases, name, releases.rollback(number), detach)


@kubernetes.command(short_help="List the releases of a service.")
@click.argument("name", metavar="SERVICE")
@_cluster_options
@global_options
def history(name: str, **cluster_options: Any) -> None:
    """Print the last releases of a service, the newest last, with the reason for each failure."""
    summaries = [_summary(release) for release in _releases(name, **cluster_options).history()]
    rows = [[str(value) for value in summary.values()] for summary in summaries]
    output.write_listing(summaries, ("RELEASE", "VERSION", "STATUS", "WHY"), rows, output_mode())


@kubernetes.command(short_help="Remove a service permanently.")
@click.argument("name", metavar="SERVICE")
@_cluster_options
@_detach
@global_options
def remove(name: str, detach: bool, **cluster_options: Any) -> None:
    """Delete all objects of a service, with its releases and secrets, and wait until its pods have terminated."""
    _releases(name, **cluster_options).remove(wait=not detach)
    state = "is being removed" if detach else "is removed"
    output.write_result({"service": name}, f"{visible(name)} {state}", output_mode())


@command(short_help="Print the Kubernetes objects of a service.")
@click.argument("name", metavar="[SERVICE]", required=False)
@_source_options
@global_options
def manifest(name: str | None, path: str | None, image: str | None, secrets: str | None) -> None:
    """Print the Kubernetes objects for a service of FILE, or for the release that the store has of it, as JSON for
    kubectl apply. With --secrets the output holds them, unencrypted.
    """
    import json

    import msgspec

    from kvfleet.kubernetes.kubectl import as_list
    from kvfleet.kubernetes.manifest import render_objects, render_secret

    name, workload, variables, missing = _source(name, path, image, secrets)
    _refuse_missing_secrets(missing)

    objects = []
    if variables:
        secret = render_secret(name, variables)
        objects.append(secret)
        workload = msgspec.structs.replace(workload, secret=secret["metadata"]["name"])
    document = as_list([*objects, *render_objects(name, workload)])
    output.write_result(document, json.dumps(document, indent=2), output_mode())


def _releases(name: str, context: str | None, namespace: str | None) -> Releases:
    from kvfleet.kubernetes.kubectl import Kubectl
    from kvfleet.kubernetes.releases import Releases

    return Releases(Kubectl(context, namespace), name)


def _source(
    name: str | None, path: str | None, image: str | None, secrets: str | None
) -> tuple[str, Workload, dict[str, str] | None, set[str]]:
    """The service's name, its workload, its secrets if they are given, and the other secrets that it has in the
    store.
    """
    from kvfleet.kubernetes.manifest import refuse_unsafe_fields, unmapped_fields
    from kvstore.util import env_files

    variables = None if secrets is None else env_files.read(Path(secrets))
    stored_secrets: set[str] = set()
    if path is not None:
        name, workload = _from_file(path, name, image)
    elif name is not None:
        workload, stored_secrets = run_with_client(lambda client: _from_store(client, name, image))
    else:
        raise click.UsageError("name a deployed service, or give a file with -f")

    refuse_unsafe_fields(name, workload.spec)
    if fields := unmapped_fields(workload.spec):
        output.message(f"[service.{name}]: no counterpart in Kubernetes for {', '.join(map(repr, fields))}")
    return name, workload, variables, stored_secrets.difference(variables or ())


def _refuse_missing_secrets(names: set[str]) -> None:
    if names:
        raise click.UsageError(
            f"secrets and files cannot be copied from the store, and {', '.join(sorted(names))} would be missing: "
            "give all of them with --secrets"
        )


def _from_file(path: str, name: str | None, image: str | None) -> tuple[str, Workload]:
    import asyncio

    from kvfleet.build.environments import PYTHON, lock
    from kvfleet.deploy import service_files
    from kvfleet.kubernetes.manifest import Workload

    tables = service_files.read(Path(path)).tables
    if name is None and len(tables) == 1:
        (name,) = tables
    if name is None or name not in tables:
        raise click.UsageError(f"{path} has {', '.join(tables) or 'no [service.NAME]'}; name one service")

    spec = service_files.parse_spec(name, tables[name] | ({"image": image} if image else {}))
    if tables[name].get(service_files.SOURCE_FIELD) and not spec.image:
        raise click.UsageError(_NEEDS_IMAGE.format(name=name))

    python = spec.python or PYTHON
    installs_package = spec.package and not spec.image
    requirements = asyncio.run(lock(spec.package, python=python)) if installs_package else ""
    return name, Workload(spec, python, requirements)


async def _from_store(client: AsyncClient, name: str, image: str | None) -> tuple[Workload, set[str]]:
    """The release that serves, with its locked versions and its plain settings; and the names of its secrets."""
    import msgspec

    from kvfleet.build.environments import PYTHON
    from kvfleet.deploy.configuration import configurations_table
    from kvfleet.deploy.deployments import Deployments
    from kvfleet.deploy.releases import (
        find_release,
        release_key,
        serving_target,
        with_scaling_range,
        with_serving_replicas,
    )
    from kvfleet.kubernetes.manifest import Workload
    from kvstore.errors import NotFound

    missing = NotFound(f"{name!r} is not deployed; give its table with -f")
    deployed = await Deployments(client).services()
    if name not in deployed:
        raise missing
    stored_service, rollout = deployed[name]
    service = with_serving_replicas(stored_service, rollout)
    serving_number, replicas = serving_target(stored_service, rollout)

    number = serving_number or service.release  # the newest release, if none serves yet
    release = await find_release(client, release_key(name, number))
    if release is None:
        raise missing
    if release.bundle is not None and not (image or release.spec.image):
        raise click.UsageError(_NEEDS_IMAGE.format(name=name))

    config_key = release_key(release.owner(name), release.config)
    configuration = await configurations_table(client).get(config_key) if release.config else None
    values = {} if configuration is None else configuration.row.values
    plain = {setting: value.value for setting, value in values.items() if not (value.encrypted or value.file)}

    spec = with_scaling_range(release.spec, service)
    spec = msgspec.structs.replace(spec, replicas=replicas, env=spec.env | plain, image=image or spec.image)
    return Workload(spec, release.python or PYTHON, release.requirements), values.keys() - plain.keys()


def _follow(releases: Releases, name: str, release: Release, detach: bool) -> int:
    """Prints the release's status until it has an outcome. Returns the exit code."""
    if not detach:
        if output_mode() is not Mode.JSON:
            output.write_line(_status_line(name, release))
            output.flush()
        try:
            release = releases.wait(release)
        except KeyboardInterrupt:
            output.message(f"release {release.number} of {name!r} continues, and is not rolled back if it fails")
            return Exit.INTERRUPTED
    output.write_result({"service": name, **_summary(release)}, _status_line(name, release), output_mode())
    for line in release.log:
        output.message(f"    {visible(line)}")
    return Exit.REFUSED if release.reason else Exit.OK


def _status_line(name: str, release: Release) -> str:
    reason = f": {release.reason}" if release.reason else ""
    return visible(f"{name} {release.workload.version}: {release.status}{reason}")


def _summary(release: Release) -> dict[str, Any]:
    version = release.workload.version
    return {"release": release.number, "version": version, "status": str(release.status), "reason": release.reason}
