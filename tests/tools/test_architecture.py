"""Checks that the architecture page still leads to the algorithm."""

import re
import unittest

from machine import ROOT

PAGE = ROOT / "docs/design/architecture.md"


class Architecture(unittest.TestCase):
    def test_each_linked_function_is_in_its_file(self) -> None:
        section = PAGE.read_text().split("## The algorithm in the code")[1].split("\n## ")[0]
        links = re.findall(r"\[`(?:\w+::)?(\w+)`\]\((\S+?\.rs)\)", section)

        missing = [name for name, file in links if f"fn {name}(" not in (PAGE.parent / file).read_text()]

        self.assertGreaterEqual(len(links), 5)
        self.assertEqual(missing, [])
