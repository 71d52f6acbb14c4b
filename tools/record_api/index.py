"""Finds every public path in rustdoc's JSON output, following re-exports across crates."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from .record import Record

Json = dict[str, Any]
# The kind of an item, followed by the path at which it is defined.
Definition = tuple[str, ...]

PUBLIC_CRATES = ("redlockd", "redlock_client", "redlock_proto")
TYPE_KINDS = ("struct", "enum", "trait", "type_alias")


def untag(value: Json | str) -> tuple[str, Any]:
    """Returns the variant name and the content of a serialized Rust enum."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


@dataclass
class Item:
    """An item, with the crate whose IDs it uses."""

    crate: Json
    json: Json

    def __post_init__(self) -> None:
        self.name: str = self.json["name"]
        self.kind, self.inner = untag(self.json["inner"])

    def children(self, ids: list[int | None]) -> list[Item]:
        """Returns the items with these IDs, without the private ones."""
        return [Item(self.crate, self.crate["index"][str(id_)]) for id_ in ids if id_ is not None]

    def definition(self, id_: int | None = None) -> Definition:
        """Returns the definition of this item, or of another one that it refers to."""
        summary = self.crate["paths"][str(self.json["id"] if id_ is None else id_)]
        return (summary["kind"], *summary["path"])

    def is_protobuf(self) -> bool:
        """Returns whether the item is generated from the protobuf schema, and so may grow."""
        return bool(self.json["span"] and self.json["span"]["filename"].endswith("redlock.v1.rs"))

    def is_exhaustive(self) -> bool:
        """Returns whether programs may rely on the list of fields or variants being complete."""
        return not self.is_protobuf() and "non_exhaustive" not in self.json["attrs"]

    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json["attrs"]


class Index:
    """The public items of a workspace.

    A `#[doc(hidden)]` item is public only so that another crate can use it. It is left out, unless
    the existing record has it.
    """

    def __init__(self, crates: list[Json], record: Record) -> None:
        self._record = record
        self.items: dict[Definition, Item] = {}
        self.crate_names: set[str] = {crate["index"][str(crate["root"])]["name"] for crate in crates}
        for crate in crates:
            items = (Item(crate, json) for id_, json in crate["index"].items() if id_ in crate["paths"])
            self.items.update((item.definition(), item) for item in items)
        # The names that each module exports, and the public paths of each item.
        self.exports: dict[str, set[str]] = defaultdict(set)
        self.paths: dict[Definition, list[str]] = defaultdict(list)
        for name in PUBLIC_CRATES:
            if root := self.items.get(("module", name)):
                self._walk(root, name)
        self.type_paths = {key: self.path(key) for key in self.paths if key[0] in TYPE_KINDS}

    def path(self, key: Definition) -> str:
        """Returns the shortest public path of an item."""
        return min(self.paths[key], key=lambda path: (path.count("::"), path))

    def is_offered(self, pattern: str, *declarations: Item) -> bool:
        """Returns whether to record a member of a type or trait, whose check matches `pattern`.

        `declarations` has the member, and the `impl` that encloses it, if any.
        """
        return not any(item.is_hidden() for item in declarations) or self._record.has_statement(pattern)

    def _walk(self, module: Item, path: str) -> None:
        for name, key, is_export_hidden in self._members(module):
            item = self.items.get(key)
            is_hidden = is_export_hidden or (item is not None and item.is_hidden())
            if is_hidden and not self._record.has_name(path, name):
                continue

            self.exports[path].add(name)
            if item:
                self.paths[key].append(f"{path}::{name}")
                if item.kind == "module":
                    self._walk(item, f"{path}::{name}")

    def _members(self, module: Item) -> Iterator[tuple[str, Definition, bool]]:
        """Yields each exported name, its definition, and whether a hidden `use` exports it."""
        for item in module.children(module.inner["items"]):
            if item.kind != "use":
                yield item.name, item.definition(), False
            elif item.inner["is_glob"]:
                # A private module has no path, so its own crate is searched first.
                id_ = item.inner["id"]
                is_local = str(id_) in item.crate["index"]
                source = item.children([id_])[0] if is_local else self.items[item.definition(id_)]
                for name, key, is_hidden in self._members(source):
                    yield name, key, is_hidden or item.is_hidden()
            else:
                yield item.inner["name"], item.definition(item.inner["id"]), item.is_hidden()
