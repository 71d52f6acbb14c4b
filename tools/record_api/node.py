"""Records the Node client's declarations, with assertions that the current ones are compatible.

Each release keeps its own record, because TypeScript's assignability is not transitive.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from . import ROOT
from .record import HEADER

RECORDS = ROOT / "clients/node/test/compatibility"
# A compiler directive does not count as a comment.
COMMENT_OR_BLANK = re.compile(r" *(/?\*|//(?! @ts-)|$)")
EXPORTED_TYPE = re.compile(r"export (?:class|interface|type) (\w+)")


def record_node(release: Path, commit: str) -> None:
    directory = RECORDS / commit
    directory.mkdir(exist_ok=True)

    check = ['import type { Assignable, Narrowed, None, Removed } from "../api.cjs";']
    for file in sorted(release.glob("*.d.cts")):
        declarations = [line for line in file.read_text().splitlines() if not COMMENT_OR_BLANK.match(line)]
        _write(directory / file.name, declarations)
        check += _check_module(file.name.removesuffix(".d.cts"), declarations)
    _write(directory / "check.cts", check)


def _check_module(module: str, declarations: list[str]) -> Iterator[str]:
    alias = module.title().replace("-", "")
    package = "redlockd" if module == "index" else f"redlockd/{module}"
    yield f'import type * as {alias} from "{package}";'
    yield f'import type * as Old{alias} from "./{module}.cjs";'
    yield f"export type {alias}Checks = ["

    yield f"  Assignable<typeof {alias}, typeof Old{alias}>,"
    # The coordinator's constructor takes a `Client`, so a new method would look like a narrowing.
    if module != "node-cron":
        yield f"  None<Narrowed<typeof Old{alias}, typeof {alias}>>,"

    for name in EXPORTED_TYPE.findall("\n".join(declarations)):
        new = f"{alias}.{name}"
        old = f"Old{new}"
        if name.endswith(("Options", "Settings", "Stage")):
            # Options must accept everything that they did.
            yield f"  Assignable<{old}, {new}>, None<Removed<{old}, {new}>>,"
        else:
            # An object that a program receives must offer everything that it did.
            yield f"  Assignable<{new}, {old}>, None<Narrowed<{old}, {new}>>,"
    yield "];"


def _write(file: Path, lines: list[str]) -> None:
    file.write_text("\n".join([HEADER, *lines]) + "\n")
