"""Checks which hidden items the API recorder leaves out, with rustdoc's output for a small crate."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

from tools.record_api import ROOT
from tools.record_api.exceptions import Exceptions
from tools.record_api.index import Index
from tools.record_api.record import Record
from tools.record_api.rust import FORMAT_VERSION, all_checks

HIDDEN = "#[doc(hidden)]"
#: A crate with each kind of item. The name of every hidden one starts with `internal`.
SOURCE = """
#[doc(hidden)] pub struct InternalStruct;
#[doc(hidden)] pub enum InternalEnum { One }
#[doc(hidden)] pub trait InternalTrait {}
#[doc(hidden)] pub type InternalAlias = u8;
#[doc(hidden)] pub fn internal_function() {}
#[doc(hidden)] pub const INTERNAL_CONSTANT: u8 = 0;
#[doc(hidden)] pub mod internal_module { pub fn internal_child() {} }

mod private {
    pub struct InternalExport;
    #[doc(hidden)] pub struct InternalDefinition;
    pub mod names { pub struct InternalGlob; }
}
#[doc(hidden)] pub use private::InternalExport;
pub use private::InternalDefinition;
#[doc(hidden)] pub use private::names::*;

pub enum Mode { Shared, #[doc(hidden)] InternalVariant }
pub struct Lock { pub name: u8, #[doc(hidden)] pub internal_field: u8 }
impl Lock {
    pub fn release(&self) {}
    #[doc(hidden)] pub fn internal_method(&self) {}
}
#[doc(hidden)] impl Lock { pub fn internal_block(&self) {} }
#[doc(hidden)] impl Default for Lock { fn default() -> Self { loop {} } }
pub trait Clock { #[doc(hidden)] fn internal_provided(&self) {} }
"""


class HiddenItems(unittest.TestCase):
    def record(self, source: str, earlier: str = "") -> Record:
        """Adds `source` as the commit `new` to the record `earlier`."""
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            rustdoc = [ROOT / "tools/record_api/rustdoc", "--edition=2021", "--crate-name=redlockd", "-o", name, "-"]
            subprocess.run(rustdoc, input=source, text=True, check=True)
            crate = json.loads((directory / "redlockd.json").read_text())
            exceptions = Exceptions(directory / "none")
        if crate["format_version"] != FORMAT_VERSION:
            self.skipTest("the recorder does not support this version of Rust")

        record = Record(earlier)
        record.checks_by_commit["new"] = set(all_checks(Index([crate], record), exceptions))
        return record

    def test_a_new_hidden_item_is_skipped(self) -> None:
        source = self.record(SOURCE).source()

        self.assertNotRegex(source, "(?i)internal|Default")
        self.assertIn("<redlockd::Lock>::release;", source)
        self.assertIn("redlockd::Lock { name, .. }", source)
        self.assertIn("redlockd::Mode::Shared => {} _ => {}", source)

    def test_a_hidden_item_of_an_earlier_record_stays(self) -> None:
        earlier = self.record(SOURCE.replace(HIDDEN, "")).source().replace("commits_new", "commits_old")

        checks = self.record(SOURCE, earlier).checks_by_commit

        self.assertRegex(earlier, "InternalStruct")
        # Rustdoc lists no auto traits for a hidden type.
        missing = [check for check in checks["old"] - checks["new"] if not check.code.endswith(": Send + Sync);")]
        self.assertEqual(missing, [])

    def test_a_recorded_name_does_not_admit_a_similar_one(self) -> None:
        earlier = self.record("pub mod other { pub fn internal_function() {} }").source()

        checks = self.record(SOURCE, earlier.replace("commits_new", "commits_old")).checks_by_commit

        self.assertEqual(checks["new"], self.record(SOURCE).checks_by_commit["new"])
