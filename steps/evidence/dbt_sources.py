"""Determines the source files of each model in a dbt project, without running dbt or Jinja.

See "The source of an asset" in docs/spec/evidence.md.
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

from comity.libraries.os_utils.garbage_collection import pause_gc
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from comity.steps.evidence.code_files import DBT_JINJA_SUFFIXES, hash_text, hash_text_file

DBT_PROJECT_FILE: Final = "dbt_project.yml"
PACKAGE_MODELS: Final = ""
"""The placeholder name that stands for all models of installed packages."""
_LOCK_FILE: Final = "package-lock.yml"
_CONFIG_FILES: Final = (
    DBT_PROJECT_FILE,
    "packages.yml",
    "dependencies.yml",
    _LOCK_FILE,
    "vars.yml",
    ".dbtignore",
)
_CODE_SUFFIXES: Final = {
    "model": (".sql", ".py"),
    "seed": (".csv",),
    "snapshot": (".sql",),
    "macro": (".sql",),
    "function": (".sql", ".py", ".js"),
    "test": (),
    "analysis": (),
}
"""The code file extensions for each kind of directory in which dbt reads YAML."""
_DOC_AND_TEST_KEYS: Final = ("description", "docs", "tests", "data_tests")
_QUOTED_NAME: Final = re.compile(r"""['"]([\w. -]+)(?=\\?['"])""")
_DYNAMIC_REF: Final = re.compile(
    r"""\b(ref|source)\s*\((?!(\s*(\w+\s*=\s*)?(['"][^'"]*['"]|\d+),?)*+\s*\))"""
)
"""Matches a `ref` or `source` call with an argument that is not a literal."""


@dataclass(slots=True)
class _DbtResource:
    """A dbt model, a dbt source table, or the set of files that all models share.

    `text` contains the resource's code and settings.
    """

    files: dict[str, str] = field(default_factory=dict[str, str])
    text: str = ""
    entry: str = ""
    """The file that defines the model, or an empty string if the project only configures the model."""

    def add_yaml_entry(self, path: str, entry: Any) -> None:
        text = json.dumps(entry, default=str, ensure_ascii=False, separators=(",", ":"))
        self.files[path] = sha256(text.encode(errors="replace")).hex()
        self.text += f"\n{text}"

    def get_setting(self, key: str) -> str:
        match = re.search(rf"""\b{key}['"]?\s*[=:]\s*(\[[^]]*|[^,)}}\n]+)""", self.text)
        return match[1] if match else ""


class DbtSources:
    """An index of the source files of every model, seed, and snapshot in a dbt project, as read from disk.

    Raises:
        `ConfigError`: if a file can't be read or isn't valid for dbt.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.file_locations = dict[str, Path]()
        """The project directory, and the location of each configuration or local package file, keyed by its listed
        path.
        """
        self._shared = _DbtResource()
        self._resources = defaultdict[str, _DbtResource](_DbtResource)
        self._allows_jinja_files = False
        try:
            with pause_gc():
                self.name = str(self._read_project())
        except (OSError, ValueError, TypeError, LookupError, AttributeError, RecursionError) as exc:
            raise ConfigError(f"Cannot hash the dbt project in {root}: {exc}") from exc
        self.entries = {PACKAGE_MODELS: _LOCK_FILE} if _LOCK_FILE in self._shared.files else {}
        """The defining file of each non-ephemeral model, keyed by model name."""
        self._inlined = defaultdict[str, list[_DbtResource]](list)
        for name, resource in self._resources.items():
            materialized = resource.get_setting("materialized")
            if resource.entry and materialized.strip("'\" ") != "ephemeral":
                self.entries[name] = resource.entry
            if not resource.entry or re.search(r"ephemeral|\(", materialized):
                self._inlined[name.removeprefix("/")].append(resource)
        self._shared_files = self._collect_reachable_files(
            self._shared, set(_QUOTED_NAME.findall(self._shared.text))
        )

    def get_file_lists(self, name: str) -> list[dict[str, str]]:
        """Return the source files of a dbt model, as two mappings from path to digest.

        The first mapping has the files that all models share, and the second has the model's own files.
        """
        return [
            self._shared_files,
            self._collect_reachable_files(self._resources[name], None if name else set(self._inlined)),
        ]

    def get_default_asset_name(self, name: str) -> str:
        """Return the asset name that `dagster-dbt` assigns to a model by default."""
        resource = self._resources[name]
        schema = _QUOTED_NAME.findall(resource.get_setting("schema"))
        return "/".join(_QUOTED_NAME.findall(resource.get_setting("asset_key")) or [*schema[:1], name])

    def get_node_file_lists(self, manifest: Mapping[str, Any], model: str) -> list[dict[str, str]] | None:
        """Return the source files of a model in dbt's manifest, as two mappings from path to digest.

        The first mapping has the files that all models share, and the second has the model's own files. Return `None`
        if the mappings are incomplete, meaning that the manifest shows another file that the model is compiled from.
        """
        node = manifest["nodes"][model]
        file_lists = self.get_file_lists(
            node["name"] if node["package_name"] == self.name else PACKAGE_MODELS
        )
        pending = [node]
        seen = {model}
        while pending:
            node = pending.pop()
            path = node["original_file_path"].replace("\\", "/")
            if path.endswith((".yml", ".yaml")):
                path += f"#{node['source_name']}." if "source_name" in node else "#"
                path += node["name"]
            if node["package_name"] == self.name and not any(path in files for files in file_lists):
                return None
            for parent_id in set(node.get("depends_on", {}).get("nodes", ())) - seen:
                seen.add(parent_id)
                parent = manifest["sources"].get(parent_id) or manifest["nodes"].get(parent_id)
                if parent and parent["config"].get("materialized", "ephemeral") == "ephemeral":
                    pending.append(parent)
        return file_lists

    def _collect_reachable_files(
        self, start: _DbtResource, referenced_names: set[str] | None
    ) -> dict[str, str]:
        """Return the file digests of a dbt resource and of the ephemeral models and sources that it depends on."""
        files = dict(start.files)
        pending = self._find_referenced_names(start) if referenced_names is None else referenced_names
        seen = set[str]()
        while pending:
            seen.add(name := pending.pop())
            for resource in self._inlined.get(name, ()):
                files |= resource.files
                pending |= self._find_referenced_names(resource) - seen
        return files

    def _find_referenced_names(self, resource: _DbtResource) -> set[str]:
        return set(
            self._inlined if _DYNAMIC_REF.search(resource.text) else _QUOTED_NAME.findall(resource.text)
        )

    def _read_project(self) -> object:
        """Read all of the dbt project's files, and return the project's name."""
        project = _read_yaml(self.root / DBT_PROJECT_FILE)
        flags: Any = project.get("flags") or {}
        self._allows_jinja_files = bool(flags.get("allow_jinja_file_extensions"))
        files = list(_iter_project_files(self.root, project, with_jinja=self._allows_jinja_files))
        self._add_shared_files(".", set())
        self._shared.text = json.dumps(project.get("vars"), default=str, ensure_ascii=False)
        yaml_documents = [(path, _read_yaml(self.root / path)) for kind, path, _ in files if kind == "yaml"]
        names = {
            str(version.get("defined_in") or f"{entry['name']}_v{version['v']}"): str(entry["name"])
            for _, document in yaml_documents
            for entry in document.get("models") or ()
            for version in entry.get("versions") or ()
        }
        inherited: list[tuple[_DbtResource, str]] = []
        for kind, path, folders in (file for file in files if file[0] != "yaml"):
            with open(os.path.join(self.root, path), "rb", buffering=0) as file:  # noqa: PTH118, PTH123  # faster
                data = file.read()
            text = "" if kind == "seed" else re.sub(r"\r\n?", "\n", data.decode(errors="replace"))
            snapshots = re.findall(r"\{%-?\s*snapshot\s+(\w+)", text) if kind == "snapshot" else []
            for name in snapshots or [names.get(folders[-1], folders[-1])]:
                resource = self._shared if kind in ("macro", "function") else self._resources[name]
                resource.files[path] = hash_text(data)
                resource.entry = path
                resource.text += f"\n{text}"
                inherited.append(
                    (resource, _collect_settings(project.get(f"{kind}s"), [project["name"], *folders]))
                )
        for path, document in yaml_documents:
            self._assign_yaml_entries(path, document)
        for resource, settings in inherited:
            resource.text += settings
        return project["name"]

    def _add_shared_files(self, project_path: str, seen: set[str]) -> None:
        """Add a project's configuration files and its local packages' code to the files that all models share."""
        seen.add(project_path)
        folder = self.root / project_path
        if not (folder / DBT_PROJECT_FILE).is_file():
            # Dagster may run a copy of the project, in which a local package exists only where dbt installed it.
            package_names = {
                pin.get("local"): pin.get("name") for pin in _read_yaml(self.root / _LOCK_FILE)["packages"]
            }
            folder = self.root / "dbt_packages" / (package_names.get(project_path) or folder.name)
        settings = [name for name in _CONFIG_FILES if (folder / name).is_file()]
        code: list[str] = []
        if project_path != ".":
            project = _read_yaml(folder / DBT_PROJECT_FILE)
            files = _iter_project_files(folder, project, with_jinja=self._allows_jinja_files)
            code = [path for _, path, _ in files]
        for name in (*settings, *code):
            self.file_locations[path := os.path.normpath(f"{project_path}/{name}")] = folder / name
            self._shared.files[path] = hash_text_file(folder / name)
        for name in {"packages.yml", "dependencies.yml"}.intersection(settings):
            for package in _read_yaml(folder / name).get("packages") or ():
                if (local := os.path.normpath(Path(project_path, package.get("local", ".")))) not in seen:
                    self._add_shared_files(local, seen)

    def _assign_yaml_entries(self, path: str, document: Any) -> None:
        """Attach each entry of a dbt YAML file to the model or source table that the entry configures."""
        entries: list[tuple[str, str, Any]] = []
        for section in ("models", "seeds", "snapshots", "functions"):
            for entry in map(_strip_docs_and_tests, document.get(section) or ()):
                name = str(entry["name"])
                if len(entry) > 1:
                    entries.append((name, name, entry))
                if "relation" in entry:
                    self._resources[entry["name"]].entry = path
        for source in document.get("sources") or ():
            common = _strip_docs_and_tests({**source, "tables": None})
            entries += [
                (f"/{table['name']}", f"{source['name']}.{table['name']}", [common, table])
                for table in map(_strip_docs_and_tests, source.get("tables") or ())
            ]
        for name, fragment, entry in entries:
            (self._shared if "{" in name else self._resources[name]).add_yaml_entry(
                f"{path}#{fragment}", entry
            )


def read_project_name(root: Path) -> str:
    """Return the name of the dbt project in `root`, raising `OSError` or `ValueError` if it can't be read."""
    return str(_read_yaml(root / DBT_PROJECT_FILE).get("name"))


def _iter_project_files(
    root: Path, project: Any, *, with_jinja: bool
) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the kind, relative path, and configuration path of each file that dbt reads.

    The configuration path is the list of nested keys under which `dbt_project.yml` configures the file.
    """
    for kind, suffixes in _CODE_SUFFIXES.items():
        for top in map(str, project.get(f"{kind}-paths", ["analyses" if kind == "analysis" else f"{kind}s"])):
            if "{" in top:
                raise ValueError(f"{kind}-paths is computed with Jinja, which is not supported")
            for folder, _, names in sorted(os.walk(root / top)):
                path, subfolder = (Path(os.path.relpath(folder, base)) for base in (root, root / top))
                prefix = f"{path.as_posix()}/" if path.parts else ""
                for name in sorted(name for name in names if name[0] not in ".#~"):
                    stem, suffix = os.path.splitext(name)  # noqa: PTH122  # runs for thousands of files
                    if with_jinja and name.lower().endswith(DBT_JINJA_SUFFIXES):
                        stem, suffix = os.path.splitext(stem)  # noqa: PTH122
                    if suffix.lower() in (*suffixes, ".yml", ".yaml"):
                        file_kind = kind if suffix.lower() in suffixes else "yaml"
                        yield file_kind, prefix + name, [*subfolder.parts, stem]


def _collect_settings(level: Any, names: list[str]) -> str:
    """Return the `dbt_project.yml` settings that apply to a file, as JSON lines with the most specific first."""
    if not hasattr(level, "items"):
        return ""
    settings: dict[str, object] = {
        key: value for key, value in level.items() if not isinstance(value, dict) or "hook" in key
    }
    nested_settings = _collect_settings(level.get(names[0]), names[1:]) if names else ""
    return f"{nested_settings}\n{json.dumps(settings, default=str, ensure_ascii=False)}"


def _strip_docs_and_tests(entry: Any) -> dict[str, Any]:
    """Return a dbt YAML entry without its documentation and tests.

    A column is removed entirely if it has nothing but a name, documentation, and tests.
    """
    code = {key: value for key, value in entry.items() if key not in _DOC_AND_TEST_KEYS and value is not None}
    for key in {"columns", "versions"} & code.keys():
        code[key] = [item for item in map(_strip_docs_and_tests, code[key]) if item.keys() != {"name"}]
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
