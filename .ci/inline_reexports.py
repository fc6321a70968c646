"""Copies into each crate's rustdoc JSON the items that it re-exports from other crates of the workspace.

Usage: inline_reexports.py DIRECTORY

cargo-semver-checks does not follow a re-export to another crate. It would report a moved item as removed, and not check it again.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = dict[str, Any]
# An item's crate, and its id in that crate's file.
ItemKey = tuple[str, int]

# The fields that hold an id, or a list of ids.
ID_FIELDS = {"id", "items", "impls", "fields", "variants", "implementations", "tuple"}


def map_ids(value: Any, change: Callable[[int], int], is_id: bool = False) -> Any:
    if isinstance(value, dict):
        return {name: map_ids(field, change, name in ID_FIELDS) for name, field in value.items()}
    if isinstance(value, list):
        return [map_ids(element, change, is_id) for element in value]
    return change(value) if is_id and isinstance(value, int) else value


class Workspace:
    def __init__(self, crates: dict[str, Json]) -> None:
        self.crates = crates
        self.definitions = {
            (summary["kind"], *summary["path"]): (name, int(item_id))
            for name, crate in crates.items()
            for item_id, summary in crate["paths"].items()
            if summary["crate_id"] == 0
        }

    def definition(self, key: ItemKey) -> ItemKey:
        """Where an item is defined, if that is in the workspace."""
        name, item_id = key
        summary = self.crates[name]["paths"].get(str(item_id))
        if summary is None or summary["crate_id"] == 0:
            return key
        return self.definitions.get((summary["kind"], *summary["path"]), key)


class InlinedCrate:
    """A crate with everything in the workspace that can be reached from its root, under new ids."""

    def __init__(self, workspace: Workspace, name: str) -> None:
        self.workspace = workspace
        self.ids: dict[ItemKey, int] = {}
        self.pending: list[ItemKey] = []
        self.crate_ids: dict[str, int] = {}
        original = workspace.crates[name]
        self.json: Json = original | {"root": self.new_id((name, original["root"])), "index": {}, "paths": {}, "external_crates": {}}
        while self.pending:
            self.copy(*self.pending.pop())

    def new_id(self, key: ItemKey) -> int:
        key = self.workspace.definition(key)
        if key not in self.ids:
            self.ids[key] = len(self.ids)
            self.pending.append(key)
        return self.ids[key]

    def new_crate_id(self, source: Json, crate_id: int) -> int:
        if crate_id == 0:
            return 0
        external = source["external_crates"][str(crate_id)]
        new = self.crate_ids.setdefault(external["name"], len(self.crate_ids) + 1)
        self.json["external_crates"][str(new)] = external
        return new

    def copy(self, name: str, item_id: int) -> None:
        source = self.workspace.crates[name]
        new = str(self.ids[name, item_id])
        if summary := source["paths"].get(str(item_id)):
            self.json["paths"][new] = summary | {"crate_id": self.new_crate_id(source, summary["crate_id"])}
        if item := source["index"].get(str(item_id)):
            copied = map_ids(item | {"links": {}}, lambda old: self.new_id((name, old)))
            self.json["index"][new] = copied | {"crate_id": self.new_crate_id(source, item["crate_id"])}


def main(directory: Path) -> None:
    workspace = Workspace({file.stem: json.loads(file.read_text()) for file in directory.glob("*.json")})
    for name in workspace.crates:
        (directory / f"{name}.json").write_text(json.dumps(InlinedCrate(workspace, name).json))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
