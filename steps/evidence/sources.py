"""Lists an asset's source files for code review, by following imports and the paths that the code mentions.

No code is run, so a step and a reviewer get the same lists. See "The source of an asset" in docs/spec/evidence.md.
"""
# Each step's process examines every file in the project, and `Path` is three times slower than `os.path`.
# ruff: noqa: PTH112, PTH113, PTH114, PTH119, PTH120, PTH208

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Final

from comity.node.client import SourceManifest, StepRequest
from comity.protocol.errors import ConfigError
from comity.steps.evidence.code_files import CODE_SUFFIXES, find_code_files
from comity.steps.evidence.loaded_files import is_installed
from comity.steps.evidence.measurement import (
    FILES_MAX,
    CodeMeasurement,
    find_code_root,
    get_loaded_module_files,
)
from comity.steps.evidence.source_scanner import ScannedFile, scan_file

_INIT: Final = "/__init__.py"
_DAGSTER_DISCOVERY_MARKERS: Final = (
    "_from_package_",
    "load_from_defs_folder",
    "load_defs",
    "component_defs",
    "ComponentTree",
)
_GRANDPARENT_PATH: Final = re.compile(r"parent\.parent|parents\[|dirname\([\w.]*dirname")


@dataclass(frozen=True, slots=True)
class AssetSource:
    """The source files of an asset.

    Attributes:
        file_lists: mappings from relative file path to digest.
        find_changed_file: returns a file that has changed since it was listed, or an empty string.
    """

    file_lists: list[dict[str, str]]
    find_changed_file: Callable[[], str]


def build_source_manifest(sources: Mapping[str, Sequence[dict[str, str]]]) -> SourceManifest:
    """Build the `SourceManifest` that maps each asset to its source file lists, storing identical lists once."""
    spec = SourceManifest()
    by_content = dict[frozenset[tuple[str, str]], int]()
    by_id = dict[int, int]()
    for asset, file_lists in sources.items():
        for file_list in file_lists:
            if id(file_list) not in by_id:
                by_id[id(file_list)] = by_content.setdefault(frozenset(file_list.items()), len(spec.lists))
                spec.lists.extend([file_list] if len(by_content) > len(spec.lists) else [])
        spec.assets[asset] = sorted({by_id[id(files)] for files in file_lists})
    return spec


def attach_sources(
    request: StepRequest, code: CodeMeasurement, sources: Mapping[str, AssetSource]
) -> tuple[StepRequest, CodeMeasurement]:
    """Add the source files of a step's outputs to copies of the step's request and code measurement.

    Return both copies. When the returned measurement is later checked for code changes, those source files are checked
    too.
    """
    spec = build_source_manifest({name: source.file_lists for name, source in sources.items()})
    source_checks = list(dict.fromkeys(source.find_changed_file for source in sources.values()))
    return replace(request, sources=spec), replace(code, source_checks=source_checks)


class ProjectCode:
    """An index of a project's source files and their imports, built without running any code.

    The index starts from an entry file, which either calls `govern` or runs a step. Each file is read only once.

    Raises:
        `ConfigError`: from any method, if a file can't be read or there are too many files.
    """

    def __init__(self, entry: Path) -> None:
        folder = entry.parent.resolve()
        top = find_code_root(folder / "(entry)")
        self.entry = f"{folder}/{entry.name}"
        self._is_package = (top / "__init__.py").is_file()
        self.root = str(top.parent if self._is_package else top)
        self._is_standalone_package = self._is_package and (is_installed(str(top)) or self.root == "/")
        self._project_dir = (
            str(top) if self._is_standalone_package else self.root.removesuffix("/src") or self.root
        )
        self._scanned_files: dict[str, ScannedFile] = {}
        self._list_folder = cache(_list_folder)
        self._list_code_files = cache(_list_code_files)
        self.get_imports, self._get_referenced_files = (
            cache(self._resolve_imports),
            cache(self._find_referenced_files),
        )
        self._get_module_path, self._get_single_file_list = (
            cache(self._find_module),
            cache(self._build_single_file_list),
        )
        self.discovered: set[str] = set()
        self.reachable = self._compute_transitive_closure([self.entry], self._find_files_loaded_by)
        self._loaded_files = {self.entry, *map(os.path.abspath, get_loaded_module_files())}

    def get_scanned_file(self, path: str) -> ScannedFile:
        if path not in self._scanned_files:
            if len(self._scanned_files) >= FILES_MAX or not path.isprintable():
                raise ConfigError(
                    f"The source code for {self.entry} includes too many files, or a file name with"
                    f" non-printable characters: {path!r}"
                )
            try:
                self._scanned_files[path] = scan_file(path)
            except OSError as exc:
                raise ConfigError(f"Cannot read the source code for {self.entry}: {exc}") from exc
        return self._scanned_files[path]

    def collect_dependencies(self, roots: Iterable[str]) -> set[str]:
        """Return the files in `roots`, plus every file that they transitively import or refer to by path."""
        return self._add_package_inits(
            self._compute_transitive_closure(
                roots,
                lambda path: [
                    *(edge[0] for edge in self.get_imports(path)),
                    *self._get_referenced_files(path),
                ],
            )
        )

    @cached_property
    def shared_files(self) -> set[str]:
        """The files that count as source code for every asset in the project."""
        files, new_files = (
            set[str](),
            {self.entry, *(path for path in self.reachable if self.get_scanned_file(path).has_side_effects)},
        )
        while new_files:
            files |= new_files
            edges = [
                (path, edge) for path in files for edge in self.get_imports(path) if edge[0] not in files
            ]
            new_files = {
                referenced_file for path in new_files for referenced_file in self._get_referenced_files(path)
            } - files
            new_files.update(
                edge[0] for path, edge in edges if self._is_importing_helper_code(path, edge, files)
            )
        return self._add_package_inits(files)

    def _is_importing_helper_code(
        self, path: str, edge: tuple[str, str, str], importing_files: set[str]
    ) -> bool:
        """Check whether an import may bring in helper code, rather than only Dagster definitions.

        Dagster definitions are assets, jobs, checks, sensors, and schedules. An import of a whole module counts as
        helper code if the files in `importing_files` use anything from the module other than those definitions.
        """
        target, name, alias = edge
        defined = self._find_definition_names(edge[0])
        if not defined or name not in ("", "*"):
            return name not in defined or f"{alias}(" in self.get_scanned_file(path).code
        codes = [self.get_scanned_file(importing_file).code for importing_file in importing_files]
        pattern = r"\w+" if name else rf"{re.escape(alias)}\.(\w+)"
        used_names = {
            identifier
            for code in codes
            if name or f"{alias}." in code
            for identifier in re.findall(pattern, code)
        }
        other_names = {
            *self.get_scanned_file(target).other_names,
            *(inner[2] for inner in self.get_imports(target)),
        }
        return bool((used_names - defined) & other_names)

    @cached_property
    def asset_factory_files(self) -> set[str]:
        """The files that may create assets through factories, graphs, or YAML instead of with a decorator."""
        modules = {path for path in self.reachable if self.get_scanned_file(path).may_create_assets}
        return modules.union(path for path in self.discovered if not path.endswith(".py")) - self.shared_files

    def get_source_for_functions(self, functions: Collection[tuple[str, str]]) -> AssetSource:
        """Return the source files of an asset that runs `functions`, given as (file, qualified name) pairs."""
        resolved_functions = [
            (self._paths_by_real_path.get(os.path.realpath(file), file), name) for file, name in functions
        ]
        if (
            len(resolved_functions) == 1
            and resolved_functions[0][0] in self.reachable
            and resolved_functions[0][1] in self.get_scanned_file(resolved_functions[0][0]).assets
        ):
            return self.build_source([resolved_functions[0][0]])
        extra_files = {
            file
            for file, _ in resolved_functions
            if file not in self._asset_factory_dependencies and os.path.isfile(file)
        }
        return self.build_source(
            self.asset_factory_files.union(file for file in extra_files if not is_installed(file))
        )

    def build_source(self, roots: Iterable[str]) -> AssetSource:
        """List an asset's source files for code review, starting from the files in `roots` and following imports.

        The files that all assets share are returned as one list, and every other file as its own one-item list. A
        request for many assets stores identical lists only once, so this grouping avoids repeating any file.
        """
        files = self.collect_dependencies(roots)
        while registering_files := [
            path
            for path, registry_files in self._registries_by_file.items()
            if path not in files
            and not (registry_files.isdisjoint(files) and registry_files.isdisjoint(self.shared_files))
        ]:
            files |= self.collect_dependencies(registering_files)
        file_lists = [
            self._shared_file_digests,
            *map(self._get_single_file_list, sorted(files - self.shared_files)),
        ]
        return AssetSource(file_lists, lambda: self._find_changed_file(files | self.shared_files))

    @cached_property
    def _registries_by_file(self) -> dict[str, set[str]]:
        """Maps each file that may register code on import to the files that may contain the registry.

        For example, a file may apply an imported decorator that stores the decorated function. The file then maps to
        the files where that function may be stored.
        """
        find_registries = cache(self._find_registry_files)
        registries: dict[str, set[str]] = {}
        for path in self.reachable - self.shared_files:
            if not (registrars := self.get_scanned_file(path).possible_registrars):
                continue
            for target, name, alias in self.get_imports(path):
                if alias in registrars or name == "*":
                    registries.setdefault(path, set()).update(find_registries(target))
        return {path: registry_files for path, registry_files in registries.items() if registry_files}

    def _find_registry_files(self, path: str) -> set[str]:
        return {
            file
            for file in self.collect_dependencies([path])
            if self.get_scanned_file(file).may_store_arguments
        }

    @cached_property
    def _asset_factory_dependencies(self) -> set[str]:
        return self.collect_dependencies(self.asset_factory_files) | self.shared_files

    @cached_property
    def _paths_by_real_path(self) -> dict[str, str]:
        return {os.path.realpath(path) if os.path.islink(path) else path: path for path in self.reachable}

    @cached_property
    def _shared_file_digests(self) -> dict[str, str]:
        return self._build_file_list(self.shared_files)

    @cached_property
    def _factory_names(self) -> set[str]:
        return {name for path in self.reachable for name in self.get_scanned_file(path).factories}

    def _find_definition_names(self, path: str) -> set[str]:
        scanned_file = self.get_scanned_file(path)
        from_factories = (
            n
            for n, value in scanned_file.other_names.items()
            if self._factory_names.intersection(re.findall(r"\w+", value))
        )
        return scanned_file.definitions.union(from_factories)

    def _build_file_list(self, files: Iterable[str]) -> dict[str, str]:
        return {
            os.path.relpath(path, self.root): self.get_scanned_file(path).digest for path in sorted(files)
        }

    def _build_single_file_list(self, path: str) -> dict[str, str]:
        return self._build_file_list([path])

    def _find_changed_file(self, files: set[str]) -> str:
        """Return a source file that was modified, added, or removed since it was scanned, or an empty string.

        Edits to modules that were already loaded are ignored, because the process won't read them again.
        """
        list_folder = cache(_list_folder)
        list_code_files = cache(_list_code_files)
        changed_files = {
            file
            for path in files
            for file in self._find_referenced_files(path, list_folder, list_code_files)
            ^ self._get_referenced_files(path)
        }
        for path in files - self._loaded_files:
            with contextlib.suppress(OSError):
                if scan_file(path).digest == self.get_scanned_file(path).digest:
                    continue
            changed_files.add(path)
        return os.path.relpath(min(changed_files), self.root) if changed_files else ""

    def _compute_transitive_closure(
        self, roots: Iterable[str], follow: Callable[[str], Iterable[str]]
    ) -> set[str]:
        files = set[str]()
        new_files = set(roots)
        while new_files:
            files |= new_files
            new_files = {file for path in new_files for file in follow(path)} - files
        return files

    def _add_package_inits(self, files: set[str]) -> set[str]:
        folders = {os.path.dirname(path) for path in files if path.endswith(".py")}
        parent_folders = {
            parent
            for folder in folders
            for parent in self._iter_folder_and_parents(folder)
            if parent != self.root
        }
        return files.union(
            path + _INIT for path in parent_folders | folders if "__init__.py" in self._list_folder(path)
        )

    def _iter_folder_and_parents(self, folder: str) -> Iterator[str]:
        """Yield a directory and each of its parent directories within the project."""
        yield folder
        while folder.startswith(f"{self._project_dir}/"):
            yield (folder := os.path.dirname(folder))

    def _find_files_loaded_by(self, path: str) -> set[str]:
        """Return the files that loading `path` may also load, including those that Dagster discovers in packages."""
        scanned_file = self.get_scanned_file(path)
        folder = os.path.dirname(path)
        files = self._add_package_inits({path}).union(edge[0] for edge in self.get_imports(path))
        if "*.py" in scanned_file.paths or "sys.path" in scanned_file.code:
            files.update(file for file in self._get_referenced_files(path) if file.endswith(".py"))
        if any(marker in scanned_file.code for marker in _DAGSTER_DISCOVERY_MARKERS):
            modules = (
                [f"{base}.{name}" for base, name, _ in scanned_file.imports]
                + scanned_file.strings
                + ["defs", ".defs"]
            )
            locations = {
                self._get_module_path(folder, re.sub(r"^(\.+)\.(?=\w)|\.$", r"\1", name)) for name in modules
            }
            locations |= {f"{folder}/{name}" for name in scanned_file.paths & self._list_folder(folder)}
            found_files = {
                file for location in locations - {"", folder} for file in self._list_code_files(location)
            }
            found_files = {
                file
                for file in found_files or self._list_code_files(folder)
                if file.endswith((".py", ".yaml", ".yml"))
            }
            self.discovered |= found_files
            files |= found_files
        return files

    def _resolve_imports(self, path: str) -> list[tuple[str, str, str]]:
        """Return the project imports of a file as (imported file, imported name, bound name) tuples.

        The imported name is empty if the whole module is imported.
        """
        scanned_file = self.get_scanned_file(path)
        folder = os.path.dirname(path)
        edges = list[tuple[str, str, str]]()
        classes = (
            [string.rpartition(".")[::2] for string in scanned_file.strings]
            if path.endswith("/defs.yaml")
            else []
        )
        for module, name, alias in [*scanned_file.imports, *((module, name, "") for module, name in classes)]:
            if location := self._get_module_path(folder, module):
                if name and (inner := self._find_module_file(f"{location}/{name}")):
                    edges.append((inner, "", alias or name))
                    if (
                        not self._find_module_file(location).endswith(_INIT)
                        or name not in self.get_scanned_file(location + _INIT).other_names
                    ):
                        continue
                # `import a.b` also binds `a`.
                for _ in range(1 if name or alias else module.count(".") + 1):
                    edges.append(
                        (self._find_module_file(location), name, alias or name or os.path.basename(location))
                    )
                    location = os.path.dirname(location)
        return [edge for edge in edges if edge[0]]

    def _find_module(self, folder: str, module: str) -> str:
        """Return the path of a project module without its file extension, or an empty string if there is none."""
        parts = module.lstrip(".").split(".")
        if not re.fullmatch(r"[\w.]+", module) or module.partition(".")[0] == "comity":
            return ""
        bases = [self.root, f"{self.root}/src", self._project_dir]
        if dots := len(module) - len(module.lstrip(".")):
            bases = [os.path.normpath(folder + "/.." * (dots - 1))]
        elif self._is_standalone_package:
            bases = [self.root] if parts[0] == os.path.basename(self._project_dir) else []
        elif not self._is_package or "__init__.py" not in self._list_folder(folder):
            root_parent = os.path.dirname(self.root)
            bases += [folder, root_parent, f"{root_parent}/src"]
            bases += [str(package.parent) for package in Path(folder).parents if package.name == parts[0]]
        if not dots and not self._is_standalone_package and "/dags/" in self.entry:
            # Airflow puts both `dags` and `plugins` on the import path.
            bases += [f"{self.entry.rpartition('/dags/')[0]}/{name}" for name in ("dags", "plugins")]
        locations = [os.path.normpath("/".join([base, *parts])) for base in bases]
        return next(filter(self._find_module_file, locations), "") or next(
            filter(self._list_folder, locations), ""
        )

    def _find_module_file(self, location: str) -> str:
        folder, _, name = location.rpartition("/")
        if name in self._list_folder(folder) and "__init__.py" in self._list_folder(location):
            return location + _INIT
        return f"{location}.py" if f"{name}.py" in self._list_folder(folder) else ""

    def _find_referenced_files(
        self,
        path: str,
        list_folder: Callable[[str], frozenset[str]] | None = None,
        list_code_files: Callable[[str], list[str]] | None = None,
    ) -> set[str]:
        """Return the code files that a file's string literals refer to by file name, directory, or extension."""
        scanned_file = self.get_scanned_file(path)
        list_folder = list_folder or self._list_folder
        list_code_files = list_code_files or self._list_code_files
        bases = list(self._iter_folder_and_parents(os.path.dirname(path)))
        project_parent = os.path.dirname(self._project_dir)
        uses_parent_paths = "parent" in scanned_file.code or "dirname" in scanned_file.code
        extra_bases = (
            [project_parent]
            if uses_parent_paths
            and not self._is_standalone_package
            and _GRANDPARENT_PATH.search(scanned_file.code)
            else []
        )
        modules = (self._find_module(bases[0], name) for name in scanned_file.executed_modules)
        exact_matches = {self._find_module_file(module) for module in modules if module} - {""}
        loose_matches = set[str]()
        nearby_names = {
            name for base in bases + extra_bases for name in scanned_file.paths & list_folder(base)
        }
        for reference in nearby_names.union(
            string for string in scanned_file.paths if "." in string or "/" in string
        ):
            is_file = reference.endswith(CODE_SUFFIXES)
            literal_prefix = re.sub(r"[^/]*[{}*%?\]].*", "", reference).lstrip("/")
            locations = [
                os.path.normpath(f"{base}/{literal_prefix}")
                for base in (
                    [*bases, project_parent] if is_file and "/" in literal_prefix else bases + extra_bases
                )
                if literal_prefix.startswith("..") or literal_prefix.partition("/")[0] in list_folder(base)
            ]
            locations = [
                location
                for location in locations
                if not f"{self._project_dir}/".startswith(f"{location.rstrip('/')}/")
            ]
            exact_matches.update(
                files := [location for location in locations if is_file and os.path.isfile(location)]
            )
            runs_any = "sys.path" in scanned_file.code or reference.endswith(".py")
            loose_matches.update(
                f
                for location in locations
                for f in list_code_files(location)
                if runs_any or not f.endswith(".py")
            )
            if is_file and not files:
                name = reference.rpartition("/")[2]
                suffix = f"/{name}" if re.fullmatch(r"\w[\w.-]*", name) else name[name.rfind(".") :]
                loose_matches.update(
                    file for file in list_code_files(self._project_dir) if file.endswith(suffix)
                )
        return exact_matches | self._exclude_dbt_projects(loose_matches)

    def _exclude_dbt_projects(self, files: set[str]) -> set[str]:
        dbt = tuple(yml.removesuffix("dbt_project.yml") for yml in files if yml.endswith("/dbt_project.yml"))
        if dbt and self._uses_dagster_dbt():
            # Exclude dbt projects, because each dbt model has its own source.
            return {file for file in files if not file.startswith(dbt)}
        return files

    def _uses_dagster_dbt(self) -> bool:
        imported = self._compute_transitive_closure(
            [self.entry], lambda path: [edge[0] for edge in self.get_imports(path)]
        )
        return any("dagster_dbt" in self.get_scanned_file(path).code for path in imported)


def _list_folder(folder: str) -> frozenset[str]:
    with contextlib.suppress(OSError, ValueError):
        return frozenset(os.listdir(folder or "/"))
    return frozenset()


def _list_code_files(folder: str) -> list[str]:
    return (
        list(map(str, find_code_files(Path(folder), (), CODE_SUFFIXES).values()))
        if os.path.isdir(folder)
        else []
    )
