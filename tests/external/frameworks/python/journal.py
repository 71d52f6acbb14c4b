"""A file in which the applications record their critical sections, and the check of that file."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import redlockd
import redlockd.aio

#: The applications' lock options. One job of each run takes longer than the TTL.
OPTIONS: redlockd.Options = {"ttl": 6, "wait": 120}


@contextlib.contextmanager
def critical_section(lease: redlockd.Lease | redlockd.aio.Lease) -> Iterator[None]:
    """Records the start and end of work, and raises if the lease does not last to the end."""
    _append("start", lease)
    yield
    if not lease.is_valid:
        raise RuntimeError(f"{lease!r} ended during the work")
    _append("end", lease)


def _append(event: str, lease: redlockd.Lease | redlockd.aio.Lease) -> None:
    # The kernel orders single writes in append mode, so the check needs no clocks.
    with Path(os.environ["JOURNAL"]).open("ab", buffering=0) as file:
        file.write(f"{event} {lease.name}#{lease.slot} {lease.token} {os.environ['INSTANCE']}\n".encode())


def verify(file: Path, expected: int) -> None:
    """Raises `AssertionError` on an overlap, a falling token, missing work or an idle instance."""
    holders: dict[str, str] = {}
    tokens: dict[str, int] = {}
    finished = []
    for event, lock, token, instance in map(str.split, file.read_text().splitlines()):
        if event == "start":
            assert lock not in holders, f"{lock}: token {token} started while {holders[lock]} was working"
            assert int(token) > tokens.get(lock, 0), f"{lock}: token {token} follows {tokens[lock]}"
            holders[lock], tokens[lock] = token, int(token)
        else:
            del holders[lock]
            finished.append(instance)
    assert len(finished) == expected, f"{len(finished)} of {expected} jobs finished"
    assert len(set(finished)) == 2, "only one instance did any work"
