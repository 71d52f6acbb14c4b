"""Records the public API of a commit in Go, Python, Java, Node and Rust."""

import argparse
import subprocess
import sys

from . import ROOT
from .clients import record_clients
from .rust import record_rust, recorded_commits


def precedes(commit: str, other: str) -> bool:
    is_ancestor = ["git", "merge-base", "--is-ancestor", commit, other]
    return commit != other and subprocess.run(is_ancestor, cwd=ROOT).returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(prog="record_api", description=__doc__)
    parser.add_argument("commit")
    resolve = ["git", "rev-parse", "--verify", "--short=7", f"{parser.parse_args().commit}^{{commit}}"]
    commit = subprocess.check_output(resolve, cwd=ROOT, text=True).strip()

    if any(precedes(commit, recorded) for recorded in recorded_commits()):
        print(f"{commit} precedes a recorded release, so only its Rust API is recorded", file=sys.stderr)
    else:
        record_clients(commit)
    record_rust(commit)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)
