"""Records the public API with griffe, or checks that a source tree does not break the record.

Usage: `api_record.py record|check DIRECTORY`. `make record-api` records each release in `api.json`.

griffe's own dump includes every private module and docstring. The record therefore has one line for
each public name, from which the check builds the griffe objects that it compares.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe

RECORD = Path(__file__).with_name("api.json")
PUBLIC_MODULES = ("redlockd", "redlockd.aio", "redlockd.redis_py", "redlockd.schedule", "redlockd.testing")

#: The kind of each public name. A function also has the name, kind and default of each parameter.
Api = dict[str, list[Any]]


def describe(path: str, member: Any) -> Iterator[tuple[str, list[Any]]]:
    """Yields the entries for an object, and for the own and inherited members of a class."""
    parameters = member.parameters if member.is_function else ()
    yield (
        path,
        [member.kind.value, *([each.name, each.kind.value, each.default and str(each.default)] for each in parameters)],
    )
    if member.is_class:
        for name, inner in sorted(member.all_members.items()):
            if not name.startswith("_") or (name.endswith("__") and name != "__del__"):
                yield from describe(f"{path}.{name}", inner)


def read_api(directory: str) -> Api:
    """Returns the API of the package in `directory`."""
    package = griffe.load("redlockd", search_paths=[directory], try_relative_path=False, allow_inspection=False)
    modules = package.modules_collection
    api: Api = {}
    for path in PUBLIC_MODULES:
        # griffe does not see names from a tuple assignment, such as `redlockd.lock`.
        api.update({f"{path}.{name}": ["attribute"] for name in modules[path].exports or ()})
        for name, member in sorted(modules[path].members.items()):
            if modules[path].exports is None and (member.is_alias or not member.is_function):
                continue  # Imports and type variables are not API.
            if member.is_public and (member.is_alias or not member.is_module):
                api.update(describe(f"{path}.{name}", member))
    return api


def build_module(api: Api) -> griffe.Module:
    """Returns a flat module with one member per entry."""
    module = griffe.Module("api")
    for path, (kind, *parameters) in api.items():
        name = path.replace(".", ":")
        member: griffe.Object = griffe.Class(name) if kind == "class" else griffe.Attribute(name)
        if kind == "function":
            listed = (
                griffe.Parameter(own, kind=griffe.ParameterKind(how), default=value) for own, how, value in parameters
            )
            member = griffe.Function(name, parameters=griffe.Parameters(*listed))
        module.set_member(name, member)
    return module


def main() -> int:
    action, directory = sys.argv[1:]
    api = read_api(directory)
    if action == "record":
        lines = (f"{json.dumps(path)}: {json.dumps(entry)}" for path, entry in api.items())
        RECORD.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        return 0
    breakages = list(griffe.find_breaking_changes(build_module(json.loads(RECORD.read_text())), build_module(api)))
    for each in breakages:
        print(f"{each.obj.name.replace(':', '.')}: {each.kind.value}", file=sys.stderr)
    return 1 if breakages else 0


if __name__ == "__main__":
    sys.exit(main())
