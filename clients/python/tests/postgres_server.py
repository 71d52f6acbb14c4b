"""A PostgreSQL server in a temporary directory, which listens only on a Unix socket."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path


def find_programs() -> Path | None:
    """Returns the directory of PostgreSQL's programs, or None if they are not installed."""
    # Debian keeps them in a versioned directory that is not on PATH.
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return Path(initdb).resolve().parent if initdb else None


@contextlib.contextmanager
def run_postgres(programs: Path) -> Iterator[str]:
    """Runs a new server, and yields its connection string."""
    # PostgreSQL refuses to run as root.
    user = "postgres" if os.geteuid() == 0 else None

    # That user may have no access to TMPDIR, whose path can also be too long for a socket.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        if user:
            shutil.chown(directory, user)

        def run(program: str, *arguments: str) -> None:
            command = [str(programs / program), "--pgdata=data", *arguments]
            subprocess.run(command, cwd=directory, user=user, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "--username=postgres", "--auth=trust", "--no-locale", "--no-sync")
        try:
            run("pg_ctl", "start", "--log=log", f"--options=-c listen_addresses= -c fsync=off -k {directory}")
            yield f"host={directory} user=postgres dbname=postgres"
        finally:
            run("pg_ctl", "stop", "--mode=immediate")
