"""Runs the checks that have no result for the current code, and writes their tables in docs/."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from subprocess import CalledProcessError

from . import clients, measurements, page, parity, pauses, published, servers, simulation
from .model import Check, EvidenceError, tables_of
from .published import Published
from .results import CodeChangedError, Results


def all_checks(simulation_hash: str) -> list[Check]:
    """Returns the checks in running order. Real servers come first, because CI already runs short simulations."""
    # New code gets new seeds, and a resumed run keeps its own.
    first_seed = int(simulation_hash, 16) % 1_000_000_000
    on_servers = [*servers.CHECKS, *measurements.CHECKS, *clients.CHECKS, pauses.CHECK, parity.CHECK]
    return on_servers + simulation.checks(first_seed)


def select(checks: Sequence[Check], names: Sequence[str]) -> list[Check]:
    """Returns the named checks and those of the named tables, or all if there are no names."""
    known = {table.name: [check for check in checks if table in tables_of([check])] for table in tables_of(checks)}
    known |= {check.name: [check] for check in checks}
    if unknown := [name for name in names if name not in known]:
        raise EvidenceError(f"unknown check or table {unknown[0]!r}; choose from {', '.join(known)}")

    selected = {check.name: check for name in names for check in known[name]}
    return list(selected.values() or checks)


def update(checks: Sequence[Check], selected: Sequence[Check], results: Results) -> None:
    """Runs `selected` and writes all tables. A failed check raises an error after the others have run."""
    for table in tables_of(checks):
        page.read(results.root, table)
    latest = published.load(results.root)

    failed = []
    for check in selected:
        # Another checkout may have run the check.
        if not find_gap(check, latest.get(check.name), results) and not results.has_failed(check):
            continue
        try:
            results.complete(check)
        except EvidenceError as error:
            print(f"{check.name}: {error}", file=sys.stderr)
            failed.append(check.name)

    publish(checks, results)
    if failed:
        raise EvidenceError(f"these checks failed: {', '.join(failed)}")


def publish(checks: Sequence[Check], results: Results) -> None:
    """Writes all tables. A check without an outcome for the current code keeps its published result."""
    earlier = published.load(results.root)
    latest = {check.name: result for check in checks if (result := results.outcome(check) or earlier.get(check.name))}

    published.save(results.root, latest)
    for table in tables_of(checks):
        page.write(results.root, table, page.render(table, checks, latest))


def find_gap(check: Check, result: Published | None, results: Results) -> str | None:
    """Returns why `result` is no evidence for the current code, or `None` if it is."""
    if result is None:
        return "has not run"
    if result.fingerprint != results.fingerprint(check):
        return f"ran on other code, of version {result.version}"
    if result.rows is None:
        return "failed"
    if not all(result.cells(row) for row in check.rows):
        return "lacks a row"
    return None


def verify(checks: Sequence[Check], results: Results) -> None:
    """Raises an error unless the manual has a result of the current code in every row. Logs do not count."""
    latest = published.load(results.root)
    gaps = [
        f"the check {check.name} {gap}" for check in checks if (gap := find_gap(check, latest.get(check.name), results))
    ]
    for table in tables_of(checks):
        if page.read(results.root, table) != page.render(table, checks, latest):
            gaps.append(f"the table {table.name} in {table.page} differs from {published.FILE}")

    if gaps:
        raise EvidenceError("\n  ".join(["this code lacks results; run `make evidence` and commit docs/:", *gaps]))


def print_progress(checks: Sequence[Check], results: Results) -> None:
    latest = published.load(results.root)
    print(f"{'TABLES':17}{'CHECK':15}{'INPUTS':14}{'COMMANDS':18}PUBLISHED RESULT")
    for check in checks:
        tables = ", ".join(table.name for table in tables_of([check]))
        finished = len(check.commands) - len(results.pending(check))
        progress = f"{finished} of {len(check.commands)}{', failed' if results.has_failed(check) else ''}"
        gap = find_gap(check, latest.get(check.name), results)
        print(f"{tables:17}{check.name:15}{results.hash(check.uses):14}{progress:18}{gap or 'up to date'}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="evidence", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these checks or tables")
    parser.add_argument("--list", action="store_true", help="print the checks and their progress, and exit")
    parser.add_argument("--verify", action="store_true", help="run nothing; fail unless all tables are up to date")
    arguments = parser.parse_args()

    results = Results(Path(__file__).resolve().parents[2])
    checks = all_checks(results.hash(simulation.USES))
    selected = select(checks, arguments.names)

    if arguments.verify:
        verify(checks, results)
        print("Every row has a result for this code.")
        return

    print(f"Logs: {results.directory}/INPUTS", flush=True)
    if arguments.list:
        print_progress(selected, results)
    else:
        update(checks, selected, results)


if __name__ == "__main__":
    try:
        main()
    except (EvidenceError, CodeChangedError, OSError, CalledProcessError) as error:
        sys.exit(f"evidence: {error}")
    except KeyboardInterrupt:
        sys.exit("evidence: interrupted; the same command resumes the run")
