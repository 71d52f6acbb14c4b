"""Runs the same jobs through redis-py's Lock and redlockd, and exits with 1 if redlockd does worse."""

import argparse
import multiprocessing
import os
import re
import signal
import sys
from functools import partial
from pathlib import Path

from .report import Result, format_table
from .rows import Row, all_rows, combine_events, short_rows
from .runner import Options, run_row


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="parity", description=__doc__)
    parser.add_argument("binary", type=Path, help="the redlockd binary to test")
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


def run_rows(rows: list[Row], options: Options, parallelism: int) -> list[Result]:
    """Prints each verdict to stderr as its row ends, and returns the results in the rows' order."""
    results = {}
    with multiprocessing.get_context("spawn").Pool(min(parallelism, len(rows)), maxtasksperchild=1) as pool:
        for result in pool.imap_unordered(partial(run_row, options), rows):
            results[result.name] = result
            lines = [f"[{len(results)}/{len(rows)}] {'MISS' if result.misses else 'pass'} {result.name}"]
            if result.misses:
                lines += [*result.misses, f"logs: {options.directory_of(result.name)}"]
            print(*lines, sep="\n    ", file=sys.stderr)
    return [results[row.name] for row in rows]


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
    if not os.access(arguments.binary, os.X_OK):
        parser.error(f"{arguments.binary} is not executable; build redlockd first")

    for interrupt in (signal.SIGINT, signal.SIGTERM):
        signal.signal(interrupt, lambda number, _: sys.exit(128 + number))
    options = Options(arguments.binary.resolve(), arguments.logs.resolve(), arguments.seed, not arguments.short)
    results = run_rows(rows, options, arguments.parallel)

    passed = sum(not result.misses for result in results)
    print(f"{format_table(results)}\n\n{passed} of {len(results)} rows passed with seed {arguments.seed}.")
    return 0 if passed == len(results) else 1


if __name__ == "__main__":
    sys.exit(main())
