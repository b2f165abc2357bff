"""The source of each model of a dbt project, from the project's files alone. Neither dbt nor Jinja runs.

Spec: docs/spec/evidence.md, "The source of an asset".
"""

from __future__ import annotations

import json
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from comity.steps.evidence.code_files import hash_text_file

PROJECT: Final = "dbt_project.yml"
PACKAGES: Final = ""
"""The name that stands for all models of installed packages."""
_LOCK: Final = "package-lock.yml"
_SETTINGS: Final = (PROJECT, "packages.yml", "dependencies.yml", _LOCK, "vars.yml", ".dbtignore")
_CODE: Final = {
    "model": (".sql", ".py"),
    "seed": (".csv",),
    "snapshot": (".sql",),
    "macro": (".sql",),
    "function": (".sql", ".py"),
    "test": (),
    "analysis": (),
}
"""The kinds of folders in which dbt reads YAML, with the endings of their code."""
_NOT_CODE: Final = ("description", "docs", "tests", "data_tests")
_QUOTED: Final = re.compile(r"""['"]([\w. -]+)(?=\\?['"])""")
_COMPUTED: Final = re.compile(r"""\b(ref|source)\s*\((?!(\s*(\w+\s*=\s*)?(['"][^'"]*['"]|\d+),?)*+\s*\))""")
"""A call of `ref` or `source` with an argument that is not a literal."""


@dataclass(slots=True)
class _DbtResource:
    """A model, a table of a source, or the files that all models share. `text` has its code and its settings."""

    files: dict[str, str] = field(default_factory=dict[str, str])
    text: str = ""
    entry: str = ""
    """The file that defines a model. Empty if the project only configures it."""

    def add_yaml_entry(self, path: str, entry: Any) -> None:
        text = json.dumps(entry, default=str, ensure_ascii=False, separators=(",", ":"))
        self.files[path] = sha256(text.encode(errors="replace")).hex()
        self.text += f"\n{text}"

    def get_setting(self, key: str) -> str:
        match = re.search(rf"""\b{key}['"]?\s*[=:]\s*(\[[^]]*|[^,)}}\n]+)""", self.text)
        return match[1] if match else ""


class DbtSources:
    """The sources of the models, seeds and snapshots of one project, as its files are now.

    Raises:
        ConfigError: a file cannot be read, or is not as dbt needs it.
    """

    def __init__(self, root: Path) -> None:
        self.root, self.places = root, dict[str, Path]()
        """The project's folder, and the files of settings and of local packages by their paths in the lists."""
        self._shared, self._parts = _DbtResource(), defaultdict[str, _DbtResource](_DbtResource)
        try:
            self.name = str(self._read_project())
        except (OSError, ValueError, TypeError, LookupError, AttributeError, RecursionError) as exc:
            raise ConfigError(f"Cannot hash the dbt project in {root}: {exc}") from exc
        self.entries = {PACKAGES: _LOCK} if _LOCK in self._shared.files else {}
        """The file of each model that has a table, by its name."""
        self._inlined = defaultdict[str, list[_DbtResource]](list)
        for name, part in self._parts.items():
            materialized = part.get_setting("materialized")
            if part.entry and materialized.strip("'\" ") != "ephemeral":
                self.entries[name] = part.entry
            if not part.entry or re.search(r"ephemeral|\(", materialized):
                self._inlined[name.removeprefix("/")].append(part)
        self._common = self._collect_reachable_files(self._shared, set(_QUOTED.findall(self._shared.text)))

    def get_file_lists(self, name: str) -> list[dict[str, str]]:
        """The two lists of a model: the files that all models share, and its own."""
        return [
            self._common,
            self._collect_reachable_files(self._parts[name], None if name else set(self._inlined)),
        ]

    def get_default_asset_name(self, name: str) -> str:
        """The name that `dagster-dbt` gives a model by default."""
        part = self._parts[name]
        schema = _QUOTED.findall(part.get_setting("schema"))
        return "/".join(_QUOTED.findall(part.get_setting("asset_key")) or [*schema[:1], name])

    def get_node_file_lists(self, graph: Mapping[str, Any], model: str) -> list[dict[str, str]] | None:
        """The lists of a node of dbt's manifest; None if they lack a file that dbt compiles into it."""
        node = graph["nodes"][model]
        lists = self.get_file_lists(node["name"] if node["package_name"] == self.name else PACKAGES)
        waiting, seen = [node], {model}
        while waiting:
            node = waiting.pop()
            path = node["original_file_path"].replace("\\", "/")
            if path.endswith((".yml", ".yaml")):
                path += f"#{node['source_name']}." if "source_name" in node else "#"
                path += node["name"]
            if node["package_name"] == self.name and not any(path in files for files in lists):
                return None
            for above in set(node.get("depends_on", {}).get("nodes", ())) - seen:
                seen.add(above)
                parent = graph["sources"].get(above) or graph["nodes"].get(above)
                if parent and parent["config"].get("materialized", "ephemeral") == "ephemeral":
                    waiting.append(parent)
        return lists

    def _collect_reachable_files(self, first: _DbtResource, named: set[str] | None) -> dict[str, str]:
        """The files of a part, with those of the ephemeral models and sources that it reaches."""
        files, waiting, seen = (
            dict(first.files),
            self._find_referenced_names(first) if named is None else named,
            set[str](),
        )
        while waiting:
            seen.add(name := waiting.pop())
            for part in self._inlined.get(name, ()):
                files |= part.files
                waiting |= self._find_referenced_names(part) - seen
        return files

    def _find_referenced_names(self, part: _DbtResource) -> set[str]:
        return set(self._inlined if _COMPUTED.search(part.text) else _QUOTED.findall(part.text))

    def _read_project(self) -> object:
        """Read all files. Returns the name of the project."""
        project = _read_yaml(self.root / PROJECT)
        files = list(_iter_project_files(self.root, project))
        self._add_shared_files(".", set())
        self._shared.text = json.dumps(project.get("vars"), default=str, ensure_ascii=False)
        described = [(path, _read_yaml(self.root / path)) for kind, path, _ in files if kind == "yaml"]
        names = {
            str(version.get("defined_in") or f"{entry['name']}_v{version['v']}"): str(entry["name"])
            for _, document in described
            for entry in document.get("models") or ()
            for version in entry.get("versions") or ()
        }
        inherited: list[tuple[_DbtResource, str]] = []
        for kind, path, folders in (file for file in files if file[0] != "yaml"):
            text = "" if kind == "seed" else (self.root / path).read_text("utf-8", "replace")
            snapshots = re.findall(r"\{%-?\s*snapshot\s+(\w+)", text) if kind == "snapshot" else []
            for name in snapshots or [names.get(folders[-1], folders[-1])]:
                part = self._shared if kind in ("macro", "function") else self._parts[name]
                part.files[path], part.entry = hash_text_file(self.root / path), path
                part.text += f"\n{text}"
                inherited.append(
                    (part, _collect_settings(project.get(f"{kind}s"), [project["name"], *folders]))
                )
        for path, document in described:
            self._assign_yaml_entries(path, document)
        for part, settings in inherited:
            part.text += settings
        return project["name"]

    def _add_shared_files(self, named: str, seen: set[str]) -> None:
        """Add the settings of a project to the shared files, and all code of its local packages."""
        seen.add(named)
        folder = self.root / named
        if not (folder / PROJECT).is_file():
            # Dagster may run a copy of the project, which has a local package only where dbt has installed it.
            locked = {pin.get("local"): pin.get("name") for pin in _read_yaml(self.root / _LOCK)["packages"]}
            folder = self.root / "dbt_packages" / (locked.get(named) or folder.name)
        settings = [name for name in _SETTINGS if (folder / name).is_file()]
        code = (
            [path for _, path, _ in _iter_project_files(folder, _read_yaml(folder / PROJECT))]
            if named != "."
            else []
        )
        for name in (*settings, *code):
            self.places[path := os.path.normpath(f"{named}/{name}")] = folder / name
            self._shared.files[path] = hash_text_file(folder / name)
        for name in {"packages.yml", "dependencies.yml"}.intersection(settings):
            for package in _read_yaml(folder / name).get("packages") or ():
                if (local := os.path.normpath(Path(named, package.get("local", ".")))) not in seen:
                    self._add_shared_files(local, seen)

    def _assign_yaml_entries(self, path: str, document: Any) -> None:
        """Give each entry of a YAML file to the model or table that it configures."""
        entries: list[tuple[str, str, Any]] = []
        for section in ("models", "seeds", "snapshots", "functions"):
            for entry in map(_strip_docs_and_tests, document.get(section) or ()):
                name = str(entry["name"])
                if len(entry) > 1:
                    entries.append((name, name, entry))
                if "relation" in entry:
                    self._parts[entry["name"]].entry = path
        for source in document.get("sources") or ():
            common = _strip_docs_and_tests({**source, "tables": None})
            entries += [
                (f"/{table['name']}", f"{source['name']}.{table['name']}", [common, table])
                for table in map(_strip_docs_and_tests, source.get("tables") or ())
            ]
        for name, place, entry in entries:
            (self._shared if "{" in name else self._parts[name]).add_yaml_entry(f"{path}#{place}", entry)


def _iter_project_files(root: Path, project: Any) -> Iterator[tuple[str, str, list[str]]]:
    """The files that dbt reads: the kind, the path, and the names under which `dbt_project.yml` configures each."""
    for kind, endings in _CODE.items():
        for top in map(str, project.get(f"{kind}-paths", ["analyses" if kind == "analysis" else f"{kind}s"])):
            if "{" in top:
                raise ValueError(f"{kind}-paths is computed with Jinja, which is not supported")
            for folder, _, names in sorted(os.walk(root / top)):
                path, below = (Path(os.path.relpath(folder, base)) for base in (root, root / top))
                for name in sorted(name for name in names if name[0] not in ".#~"):
                    stem, ending = os.path.splitext(name)  # noqa: PTH122  # thousands of files
                    if ending.lower() in (*endings, ".yml", ".yaml"):
                        file_kind = kind if ending.lower() in endings else "yaml"
                        yield file_kind, (path / name).as_posix(), [*below.parts, stem]


def _collect_settings(level: Any, names: list[str]) -> str:
    """The settings that `dbt_project.yml` has for a file, the most specific first."""
    if not hasattr(level, "items"):
        return ""
    settings: dict[str, object] = {
        key: value for key, value in level.items() if not isinstance(value, dict) or "hook" in key
    }
    below = _collect_settings(level.get(names[0]), names[1:]) if names else ""
    return f"{below}\n{json.dumps(settings, default=str, ensure_ascii=False)}"


def _strip_docs_and_tests(entry: Any) -> dict[str, Any]:
    """An entry of YAML without its documentation and its tests. A column may be listed only for these."""
    code = {key: value for key, value in entry.items() if key not in _NOT_CODE and value is not None}
    for key in {"columns", "versions"} & code.keys():
        code[key] = [part for part in map(_strip_docs_and_tests, code[key]) if part.keys() != {"name"}]
    return {key: value for key, value in code.items() if key != "columns" or value}


def _read_yaml(path: Path) -> Any:
    try:
        yaml = import_module("yaml")
    except ImportError as exc:
        raise ConfigError(f"Reading {path} requires PyYAML. Install it with: pip install pyyaml") from exc
    try:
        return yaml.load(path.read_bytes(), getattr(yaml, "CSafeLoader", yaml.SafeLoader)) or {}
    except yaml.YAMLError as exc:
        raise ValueError(f"{path} is not valid YAML: {exc}") from exc
