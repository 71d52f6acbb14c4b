"""Builds the checks that run one make target on real servers."""

from collections.abc import Callable, Sequence
from pathlib import PurePosixPath

from .inputs import RUST_KIT
from .model import Check, Row, Table

SERVERS = PurePosixPath("tests/servers")
SERVERS_MAKEFILE = "tests/servers/servers.mk"
ACCESS_FIXTURE = "api/access/permissions.rs"
RANDOM_FAULTS = ("faults/random", "cluster/groups/mod.rs")

TOPOLOGY_TESTS = (*RUST_KIT, SERVERS_MAKEFILE, "tests/servers/topologies")


def server_tests(*modules: str) -> list[str]:
    """Returns the `uses` of a check that runs or imports these files or directories of tests/servers."""
    uses = [*RUST_KIT, SERVERS_MAKEFILE, "tests/servers/main.rs", "tests/support/oracle"]
    for module in map(PurePosixPath, modules):
        uses.append(str(SERVERS / module))
        # A test imports the helpers of its parent modules.
        uses += [str(SERVERS / parent / "mod.rs") for parent in module.parents[:-1]]
    return uses


def target(arguments: str, uses: Sequence[str], *rows: Row) -> Check:
    """Returns the check that runs `make ARGUMENTS`. It has the target's name, without `prove-`."""
    return Check(arguments.split()[0].removeprefix("prove-"), [f"make {arguments}"], rows, uses)


def described(table: Table, make_target: str, description: str, parse: Callable[[str], list[str]]) -> Row:
    """Returns a row that starts with the make target that its check runs."""
    return Row(table, [f"`make {make_target}`", description], parse)
