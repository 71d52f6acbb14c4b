"""Reads the examples of the manual, so that a check runs the published text."""

from __future__ import annotations

import re

from .commands import REPO
from .conditions import require


def code_block(page: str, language: str, containing: str = "") -> str:
    """Returns the only matching code block of `page`, which is a path in the repository."""
    blocks = re.findall(rf"```{language}\n(.*?)```", (REPO / page).read_text(), re.DOTALL)
    matches = [block for block in blocks if containing in block]
    require(len(matches) == 1, f"{page} has one {language} block with {containing!r}, not {len(matches)}")
    return str(matches[0])
