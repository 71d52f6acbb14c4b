"""Runs the same jobs through redis-py's Lock and redlockd, and exits with 1 if redlockd does worse."""

import argparse
import multiprocessing
import re
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path

from .build import Build
from .history import History
from .regressions import find_regressions
from .report import Result, format_summary, format_table
from .rows import Row, all_rows, combine_events, short_rows
from .runner import Options, run_row
from .verdict import find_misses


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="parity", description=__doc__)
    parser.add_argument("binary", type=Path, help="the redlockd binary to test, with redlockd-bench beside it")
    parser.add_argument(
        "--previous",
        type=Path,
        metavar="DIRECTORY",
        help="also compare with the release whose redlockd, redlockd-bench and source/ are in this directory",
    )
    parser.add_argument("--rows", default="", metavar="REGEX", help="run only the rows whose names match")
    parser.add_argument("--events", action="append", metavar="A+B", help="run these events on one server; repeatable")
    parser.add_argument("--seed", type=int, default=1, help="select the pairs and the incidents' times (default 1)")
    parser.add_argument("--pairs", type=int, default=24, help="run this many pairs of events (default 24)")
    parser.add_argument("--parallel", type=int, default=6, help="run this many rows at once (default 6)")
    parser.add_argument("--short", action="store_true", help="run a few rows with a longer TTL, and accept late grants")
    parser.add_argument("--list", action="store_true", help="print the names of the selected rows and exit")
    parser.add_argument("--logs", type=Path, default=Path("target/parity"), help="keep the logs of failed rows here")
    return parser


def select_rows(arguments: argparse.Namespace) -> list[Row]:
    if arguments.events:
        rows = [combine_events(names) for names in dict.fromkeys(arguments.events)]
    elif arguments.short:
        rows = short_rows()
    else:
        rows = all_rows(arguments.seed, arguments.pairs)

    selected = [row for row in rows if re.search(arguments.rows, row.name)]
    if not selected:
        raise ValueError(f"no row matches {arguments.rows!r}; --list without --rows prints all names")
    return selected


def judge(row: Row, is_timed: bool, history: History, previous: History | None = None) -> Result:
    misses = find_misses(history, is_timed=is_timed)
    regressions = find_regressions(history, previous) if previous else []
    return Result(row.name, history, misses, previous, regressions)


def run_rows(rows: list[Row], versions: list[Options], parallelism: int) -> list[Result]:
    """Runs each row with each version, the current one first. Prints each verdict to stderr."""
    results = []
    processes = min(parallelism, len(rows) * len(versions))
    with multiprocessing.get_context("spawn").Pool(processes, maxtasksperchild=1) as pool:
        runs = {row: [pool.apply_async(run_row, (options, row)) for options in versions] for row in rows}
        for row in rows:
            result = judge(row, versions[0].is_timed, *(run.get() for run in runs[row]))
            results.append(result)

            heading = f"[{len(results)}/{len(rows)}] {result.failure.upper() if result.failure else 'pass'} {row.name}"
            lines = [heading, *result.misses, *result.regressions]
            for options in versions:
                if result.failure:
                    lines.append(f"logs: {options.directory_of(row.name)}")
                else:
                    shutil.rmtree(options.directory_of(row.name))
            print(*lines, sep="\n    ", file=sys.stderr)
    return results


def select_versions(arguments: argparse.Namespace) -> list[Options]:
    current = Options(Build(arguments.binary.absolute()), arguments.logs.resolve(), arguments.seed, not arguments.short)
    if not arguments.previous:
        return [current]

    directory = arguments.previous.absolute()
    build = Build(directory / "redlockd", directory / "source")
    return [current, replace(current, build=build, logs=current.logs / "previous")]


def main() -> int:
    parser = create_parser()
    arguments = parser.parse_args()
    if arguments.parallel < 1 or arguments.pairs < 0:
        parser.error("--parallel must be at least 1, and --pairs at least 0")
    try:
        rows = select_rows(arguments)
    except (ValueError, re.error) as error:
        parser.error(f"cannot select the rows: {error}")

    if arguments.list:
        print(*(row.name for row in rows), sep="\n")
        return 0

    versions = select_versions(arguments)
    if missing := [file for options in versions for file in options.build.missing_files()]:
        parser.error(f"{missing[0]} does not exist; `make prove-parity` builds it")

    for interrupt in (signal.SIGINT, signal.SIGTERM):
        signal.signal(interrupt, lambda number, _: sys.exit(128 + number))
    results = run_rows(rows, versions, arguments.parallel)

    print(f"{format_table(results)}\n\n{format_summary(results, arguments.seed)}")
    return 1 if any(result.failure for result in results) else 0


if __name__ == "__main__":
    sys.exit(main())
