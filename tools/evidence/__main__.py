"""Runs the checks that have no result for the current code, and writes their tables in docs/."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from subprocess import CalledProcessError

from . import page, parity, pauses, servers, simulation
from .model import Check, EvidenceError, Table
from .results import CodeChangedError, Results


def all_tables(code_hash: str) -> list[Table]:
    """Returns the tables in running order. Real servers come first, because CI already runs short simulations."""
    # New code gets new seeds, and a resumed run keeps its own.
    first_seed = int(code_hash, 16) % 1_000_000_000
    return [servers.TABLE, pauses.TABLE, parity.TABLE, *simulation.tables(first_seed)]


def select(tables: Sequence[Table], names: Sequence[str]) -> list[Check]:
    """Returns the named checks and those of the named tables, or all if there are no names."""
    known = {table.name: table.checks for table in tables}
    known |= {check.name: [check] for table in tables for check in table.checks}
    if unknown := [name for name in names if name not in known]:
        raise EvidenceError(f"unknown check or table {unknown[0]!r}; choose from {', '.join(known)}")

    selected = {check.name: check for name in names or known for check in known[name]}
    return list(selected.values())


def update(tables: Sequence[Table], checks: Sequence[Check], results: Results) -> None:
    """Runs `checks` and writes all tables. A failed check raises an error after the others have run."""
    for table in tables:
        page.locate(page.read(table, results), table)

    failed = []
    for check in checks:
        try:
            results.complete(check)
        except EvidenceError as error:
            print(f"{check.name}: {error}", file=sys.stderr)
            failed.append(check.name)

    for table in tables:
        page.write(table, results)
    if failed:
        raise EvidenceError(f"these checks failed: {', '.join(failed)}")


def verify(tables: Sequence[Table], results: Results) -> None:
    """Raises an error unless the manual has a result of the current code in every row."""
    gaps = "".join(f"\n  {table.page}: {gap}" for table in tables for gap in page.gaps(table, results))
    if gaps:
        raise EvidenceError(f"code hash {results.code_hash} lacks results; run `make evidence` and commit docs/:{gaps}")


def print_progress(tables: Sequence[Table], checks: Sequence[Check], results: Results) -> None:
    table_names = {check.name: table.name for table in tables for check in table.checks}
    print(f"{'TABLE':12}{'CHECK':16}FINISHED COMMANDS")
    for check in checks:
        finished = len(check.commands) - len(results.pending(check))
        failure = ", failed" if results.has_failed(check) else ""
        print(f"{table_names[check.name]:12}{check.name:16}{finished} of {len(check.commands)}{failure}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="evidence", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these checks or tables")
    parser.add_argument("--list", action="store_true", help="print the checks and their progress, and exit")
    parser.add_argument("--verify", action="store_true", help="run nothing; fail unless all tables are up to date")
    arguments = parser.parse_args()

    results = Results(Path(__file__).resolve().parents[2])
    tables = all_tables(results.code_hash)
    checks = select(tables, arguments.names)

    if arguments.verify:
        verify(tables, results)
        print(f"Every row has a result for code hash {results.code_hash}.")
        return

    print(f"Logs: {results.directory}", flush=True)
    if arguments.list:
        print_progress(tables, checks, results)
    else:
        update(tables, checks, results)


if __name__ == "__main__":
    try:
        main()
    except (EvidenceError, CodeChangedError, OSError, CalledProcessError) as error:
        sys.exit(f"evidence: {error}")
    except KeyboardInterrupt:
        sys.exit("evidence: interrupted; the same command resumes the run")
