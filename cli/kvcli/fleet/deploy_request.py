"""Determines what `kv deploy` deploys from its argument, its options, its file and the previous release."""

from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from kvcli import output
from kvfleet.build import lock_files
from kvfleet.deploy import projects, service_files
from kvfleet.deploy.deployments import Deployments, default_service_name
from kvfleet.deploy.releases import SHARED_FIELDS, ServiceSpec, validate_spec
from kvfleet.deploy.service_files import BUILD_OPTIONS, SOURCE_FIELD
from kvstore.errors import NotFound


class Request(NamedTuple):
    """`name`: the service that `options` apply to, and whose progress is shown. `tables`: the tables of the file, by
    service; without a file, the previous release provides them.
    """

    name: str
    options: dict[str, Any]
    tables: dict[str, dict[str, Any]]
    is_application: bool

    async def submit(self, deployments: Deployments) -> int:
        """Build or lock the code, write the release, and return its number."""
        tables = self.tables or {self.name: await self._previous_table(deployments)}
        shared = {
            key: value for key, value in self.options.items() if key in (SOURCE_FIELD, *BUILD_OPTIONS, *SHARED_FIELDS)
        }
        tables = {
            name: _overridden(table, self.options if name == self.name else shared) for name, table in tables.items()
        }
        specs = {name: validate_spec(name, service_files.parse_spec(name, table)) for name, table in tables.items()}
        for key in (SOURCE_FIELD, *BUILD_OPTIONS):
            if any(table.get(key) != tables[self.name].get(key) for table in tables.values()):
                raise click.UsageError(f"{key!r} is the same for all services of an application: set it in [app]")
        await deployments.check(self.name)  # before a build, which may take minutes
        code = await self._code(deployments, specs[self.name], tables[self.name])
        if self.is_application:
            return (await deployments.deploy_application(specs, code))[self.name]
        return await deployments.deploy(self.name, specs[self.name], code=code)

    async def _previous_table(self, deployments: Deployments) -> dict[str, Any]:
        try:
            table: dict[str, Any] = msgspec.to_builtins(await deployments.spec(self.name))
        except NotFound:
            if "command" not in self.options:
                raise click.UsageError(f"{self.name} is new: give its command with --command or -f FILE") from None
            return {}
        if SOURCE_FIELD in self.options and (bundle := (await deployments.code(self.name)).bundle):
            table |= {option: getattr(bundle, option) for option in BUILD_OPTIONS}
        return table

    async def _code(self, deployments: Deployments, spec: ServiceSpec, table: dict[str, Any]) -> projects.Code | None:
        """Return the code to ship; None if the spec needs none."""
        build_options = {option: [*filter(None, table.get(option, ()))] for option in BUILD_OPTIONS}
        if source := table.get(SOURCE_FIELD):
            if spec.package:
                raise click.UsageError(
                    f"'package' and {SOURCE_FIELD!r} cannot be combined: both name the source of the code"
                )
            code = await projects.build(source, spec.python, **build_options)
            _warn_about(code, source)
            return code
        if any(build_options.values()):
            raise click.UsageError("'groups' and 'include' need the project to be built: add --from")
        if self.tables or spec.package:
            return None
        try:
            previous = await deployments.code(self.name)
        except NotFound:
            return None
        if previous.bundle is not None and spec.python not in ("", previous.python):
            raise click.UsageError("another Python needs the project to be built again: add --from")
        return None if previous.bundle is None else previous


def _warn_about(code: projects.Code, source: str) -> None:
    if not code.lock_file and "==" in code.requirements and not source.endswith(".whl"):
        names = ", ".join(lock_files.LOCK_FILE_NAMES)
        output.warn(f"the project has none of {names}; it gets today's versions of its packages")
    if code.withheld:
        names = output.visible(", ".join(code.withheld))
        output.warn(f"secrets are not shipped: {names}. To give one to the service, use 'kv config set --file'")
    if code.untracked:
        names = output.visible(", ".join(code.untracked))
        output.warn(f"shipping files that git does not track, readable by every user who may deploy: {names}")


def parse(what: str | None, path: str | None, name: str | None, options: dict[str, Any]) -> Request:
    """Parse the command line. `what` is a source, a package, or a service name. Raises click.UsageError, BadRequest."""
    if what is not None and projects.is_project_source(what):
        options = options | {SOURCE_FIELD: what}
    elif what is not None and any(sign in what for sign in "=<>@~[/"):
        options = options | {"package": what}
    else:
        name = name or what
    if path is None:
        if not (name := name or _implied_name(options)):
            raise click.UsageError(
                "nothing to deploy: give PACKAGE==VERSION, --from FOLDER, the name of a service, or -f FILE"
            )
        return Request(name, options, {}, False)
    tables, is_application = service_files.read(Path(path))
    if name is None and tables and (is_application or len(tables) == 1):
        name = next(iter(tables))
    if (name := name or _implied_name(options)) not in tables:
        remedy = "; name one service, or add a table [app] to deploy all as one application" if tables else ""
        raise click.UsageError(f"{path} has {', '.join(tables) or 'no [service.NAME]'}{remedy}")
    return Request(name, options, tables if is_application else {name: tables[name]}, is_application)


def _implied_name(options: dict[str, Any]) -> str:
    if SOURCE_FIELD in options:
        return projects.source_name(options[SOURCE_FIELD])
    return default_service_name(options["package"]) if "package" in options else ""


def _overridden(table: dict[str, Any], options: dict[str, Any]) -> dict[str, Any]:
    """A package on the command line replaces a source in the table, and the other way round."""
    replaced = (SOURCE_FIELD, "package") if options.keys() & {SOURCE_FIELD, "package"} else ()
    return {key: value for key, value in table.items() if key not in replaced} | options
