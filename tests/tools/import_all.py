"""Imports every module and evaluates every annotation: python -m tests.tools.import_all

Annotations are evaluated on first use. By then a method may hide the module or type that an annotation of its class
names, and the import or a later `help()` fails.
"""

import annotationlib
import importlib
import inspect
import pkgutil
import sys
from collections.abc import Iterator
from types import ModuleType

PACKAGES = ("kvstore", "kvcli", "kvcluster", "kvfleet", "kvjepsen")
INSPECTED_BY_USERS = ("kvstore.client", "kvstore.huey", "kvstore.testing")
"""Users call `inspect.signature` on these, so their annotations must quote names imported under TYPE_CHECKING."""


def module_names() -> Iterator[str]:
    for package in PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not module.name.endswith(".__main__"):
                yield module.name


def defined_members(module: ModuleType) -> Iterator[object]:
    """The classes, methods and functions that `module` defines."""
    for member in vars(module).values():
        if (inspect.isclass(member) or inspect.isfunction(member)) and member.__module__ == module.__name__:
            yield member
            for attribute in vars(member).values():
                function = getattr(attribute, "fget", None) or getattr(attribute, "__func__", attribute)
                if inspect.isfunction(function):
                    yield function


def evaluate_annotations(member: object, module_name: str) -> None:
    try:
        annotationlib.get_annotations(member)
    except NameError:
        if module_name.startswith(INSPECTED_BY_USERS):
            raise


def main() -> int:
    names = list(module_names())
    failures = 0
    for name in names:
        current: object = name
        try:
            for current in defined_members(importlib.import_module(name)):
                evaluate_annotations(current, name)
        except Exception as error:
            failures += 1
            print(f"{name}: {getattr(current, '__qualname__', 'import')}: {error!r}")

    print(f"{len(names) - failures} of {len(names)} modules imported")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
