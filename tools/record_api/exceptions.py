"""Reads the list of items that a commit had and that the libraries can no longer provide.

The list for a commit is tests/compatibility/api/commit_COMMIT.exceptions. Lines that start with `#` are
comments. A `reason:` line, which may continue on indented lines, applies to the entries after it:

    reason: 04e3ea4 released another signature under this path.
    changed  config::Config::tls -> Tls::config on the result

An entry is `KIND PATH -> REPLACEMENT`. PATH omits `redlockd::` and names an item, a method, a
field, a variant, a field of a variant, or a trait implementation (`Type as Trait`). KIND is one of:

    removed   The name no longer exists. Nothing about it is checked.
    changed   The name exists with another signature or type, which is not checked.
    extended  The struct, variant or enum has additional fields or variants. The old ones are checked.
"""

import re
import sys
from pathlib import Path

ENTRY = re.compile(r"(removed|changed|extended) +(\S+(?: as \S+)?) +-> +\S.*")


class Exceptions:
    """The entries of one file, and which of them have matched an item."""

    def __init__(self, file: Path) -> None:
        """Reads the file, if it exists. Exits on a malformed or duplicate entry."""
        self._file = file
        self._line_numbers: dict[tuple[str, str], int] = {}
        self._matched: set[tuple[str, str]] = set()
        has_reason = in_reason = False
        for number, line in enumerate(file.read_text().splitlines() if file.exists() else [], start=1):
            in_reason = bool(re.match(r"reason: +\S", line)) or (in_reason and line.startswith(" "))
            has_reason |= in_reason
            if in_reason or not line.strip() or line.startswith("#"):
                continue
            entry = ENTRY.fullmatch(line)
            if not entry or not has_reason:
                sys.exit(f"{file}:{number}: expected `KIND PATH -> REPLACEMENT` after a `reason:` line, found {line!r}")
            if self._line_numbers.setdefault((entry[1], entry[2]), number) != number:
                sys.exit(f"{file}:{number}: `{entry[1]} {entry[2]}` is listed twice; delete one entry")

    def lists(self, path: str, *kinds: str) -> bool:
        """Returns whether the path has an entry of one of these kinds, and marks that entry as matched."""
        for kind in kinds:
            if (key := (kind, path.removeprefix("redlockd::"))) in self._line_numbers:
                self._matched.add(key)
                return True
        return False

    def require_all_matched(self) -> None:
        """Exits if an entry has not matched any item."""
        errors = [
            f"{self._file}:{number}: `{kind} {path}` matches nothing in the commit; correct or delete it"
            for (kind, path), number in self._line_numbers.items()
            if (kind, path) not in self._matched
        ]
        if errors:
            sys.exit("\n".join(errors))
