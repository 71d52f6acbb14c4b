"""Increments a counter in a file under a lock.

Start two or three copies at once: the lock ensures that no increment is lost. Run `redlockd dev`
first, or set REDLOCKD_SERVER to the address of a proxy.
"""

import sys
import time
from pathlib import Path

import redlockd


def count(file: Path, lease: redlockd.Lease) -> int:
    """Increments the counter and returns its new value.

    The file also stores the last writer's fencing token. A write with an older token is rejected.
    """
    number, newest = map(int, file.read_text().split()) if file.exists() else (0, 0)
    if lease.token is None or lease.token < newest:
        raise RuntimeError("missing or stale fencing token: another worker may have acquired the lock")
    time.sleep(0.01)  # Without a lock, two workers would read the same number.
    file.write_text(f"{number + 1} {lease.token}")
    return number + 1


def main() -> None:
    """Runs `worker.py [FILE [INCREMENTS]]`. The defaults are `count` and 20."""
    file = Path(sys.argv[1] if len(sys.argv) > 1 else "count")
    for _ in range(int(sys.argv[2]) if len(sys.argv) > 2 else 20):
        try:
            with redlockd.lock(f"files/{file.name}", ttl=10, wait=30) as lease:
                print(count(file, lease), flush=True)
        except redlockd.Error as error:
            sys.exit(f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    main()
