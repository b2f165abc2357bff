"""Lists the files of an asset's source for code reviews, by following imports and the paths that the code names.

A step and a reviewer get the same lists, because no code runs for them.

Spec: docs/spec/evidence.md, "The source of an asset".
"""
# Each step's process looks at all files of a project, and `Path` takes three times as long.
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
from comity.steps.evidence.code_files import SUFFIXES, find_code_files
from comity.steps.evidence.loaded_files import is_installed
from comity.steps.evidence.measurement import (
    FILES_MAX,
    CodeMeasurement,
    find_code_root,
    get_loaded_module_files,
)
from comity.steps.evidence.source_scanner import ScannedFile, scan_file

_INIT: Final = "/__init__.py"
_DISCOVERS: Final = (
    "_from_package_",
    "load_from_defs_folder",
    "load_defs",
    "component_defs",
    "ComponentTree",
)
_CLIMBS: Final = re.compile(r"parent\.parent|parents\[|dirname\([\w.]*dirname")


@dataclass(frozen=True, slots=True)
class AssetSource:
    """The lists of one source. `changed` gives a file that is no longer as it was listed; else it is empty."""

    lists: list[dict[str, str]]
    changed: Callable[[], str]


def build_sources_spec(sources: Mapping[str, Sequence[dict[str, str]]]) -> SourceManifest:
    """The form with the lists of each asset. It has equal lists once."""
    form, by_content, by_id = SourceManifest(), dict[frozenset[tuple[str, str]], int](), dict[int, int]()
    for asset, lists in sources.items():
        for file_list in lists:
            if id(file_list) not in by_id:
                by_id[id(file_list)] = by_content.setdefault(frozenset(file_list.items()), len(form.lists))
                form.lists.extend([file_list] if len(by_content) > len(form.lists) else [])
        form.assets[asset] = sorted({by_id[id(files)] for files in lists})
    return form


def attach_sources(
    form: StepRequest, code: CodeMeasurement, sources: Mapping[str, AssetSource]
) -> tuple[StepRequest, CodeMeasurement]:
    """A step with the sources of its outputs, and its code, which then also counts as changed if a source does."""
    listed = build_sources_spec({name: source.lists for name, source in sources.items()})
    watched = list(dict.fromkeys(source.changed for source in sources.values()))
    return replace(form, sources=listed), replace(code, sources=watched)


class ProjectCode:
    """The project around an entry: the file that governs definitions, or runs a step. Each file is read once.

    Raises:
        ConfigError: in any method, a file cannot be read, or there are too many.
    """

    def __init__(self, entry: Path) -> None:
        folder = entry.parent.resolve()
        top = find_code_root(folder / "(entry)")
        self.entry, self._is_package = f"{folder}/{entry.name}", (top / "__init__.py").is_file()
        self.root = str(top.parent if self._is_package else top)
        self._is_alone = self._is_package and (is_installed(str(top)) or self.root == "/")
        self._home = str(top) if self._is_alone else self.root.removesuffix("/src") or self.root
        self._texts: dict[str, ScannedFile] = {}
        self._entries, self._below = cache(_list_folder), cache(_list_code_files)
        self.edges, self._named = cache(self._resolve_imports), cache(self._find_referenced_files)
        self._module, self._single = cache(self._find_module), cache(self._build_single_file_list)
        self.discovered: set[str] = set()
        self.reachable = self._compute_transitive_closure([self.entry], self._find_files_loaded_by)
        self._loaded = {self.entry, *map(os.path.abspath, get_loaded_module_files())}

    def get_scanned_file(self, path: str) -> ScannedFile:
        if path not in self._texts:
            if len(self._texts) >= FILES_MAX or not path.isprintable():
                raise ConfigError(
                    f"The source code for {self.entry} includes too many files, or a file name with"
                    f" non-printable characters: {path!r}"
                )
            try:
                self._texts[path] = scan_file(path)
            except OSError as exc:
                raise ConfigError(f"Cannot read the source code for {self.entry}: {exc}") from exc
        return self._texts[path]

    def collect_dependencies(self, roots: Iterable[str]) -> set[str]:
        """Some files, and all that they import or name."""
        return self._add_package_inits(
            self._compute_transitive_closure(
                roots, lambda path: [*(edge[0] for edge in self.edges(path)), *self._named(path)]
            )
        )

    @cached_property
    def shared_files(self) -> set[str]:
        """The files that count for every asset."""
        files, new = (
            set[str](),
            {self.entry, *(path for path in self.reachable if self.get_scanned_file(path).acts)},
        )
        while new:
            files |= new
            edges = [(path, edge) for path in files for edge in self.edges(path) if edge[0] not in files]
            new = {named for path in new for named in self._named(path)} - files
            new.update(edge[0] for path, edge in edges if self._is_importing_helper_code(path, edge, files))
        return self._add_package_inits(files)

    def _is_importing_helper_code(self, path: str, edge: tuple[str, str, str], users: set[str]) -> bool:
        """Whether an import may give some files more than the assets and other definitions of its target."""
        (target, name, alias), defined = edge, self._find_definition_names(edge[0])
        if not defined or name not in ("", "*"):
            return name not in defined or f"{alias}(" in self.get_scanned_file(path).code
        codes = [self.get_scanned_file(user).code for user in users]
        pattern = r"\w+" if name else rf"{re.escape(alias)}\.(\w+)"
        taken = {word for code in codes if name or f"{alias}." in code for word in re.findall(pattern, code)}
        other_names = {*self.get_scanned_file(target).others, *(inner[2] for inner in self.edges(target))}
        return bool((taken - defined) & other_names)

    @cached_property
    def asset_factory_files(self) -> set[str]:
        """The files that may make assets in other ways than by a decorator: through factories, graphs or YAML."""
        modules = {path for path in self.reachable if self.get_scanned_file(path).may_make}
        return modules.union(path for path in self.discovered if not path.endswith(".py")) - self.shared_files

    def get_source_for_functions(self, functions: Collection[tuple[str, str]]) -> AssetSource:
        """The source of a definition that runs these functions, each given by its file and its qualified name."""
        known = [
            (self._paths_by_real_path.get(os.path.realpath(file), file), name) for file, name in functions
        ]
        if (
            len(known) == 1
            and known[0][0] in self.reachable
            and known[0][1] in self.get_scanned_file(known[0][0]).assets
        ):
            return self.build_source([known[0][0]])
        beside = {
            file for file, _ in known if file not in self._asset_factory_dependencies and os.path.isfile(file)
        }
        return self.build_source(
            self.asset_factory_files.union(file for file in beside if not is_installed(file))
        )

    def build_source(self, roots: Iterable[str]) -> AssetSource:
        """The shared list, and a list for each own file. So a launch of many assets has each file once."""
        files = self.collect_dependencies(roots)
        while joining := [
            path
            for path, kept in self._registries_by_file.items()
            if path not in files and not (kept.isdisjoint(files) and kept.isdisjoint(self.shared_files))
        ]:
            files |= self.collect_dependencies(joining)
        lists = [self._shared_file_digests, *map(self._single, sorted(files - self.shared_files))]
        return AssetSource(lists, lambda: self._find_changed_file(files | self.shared_files))

    @cached_property
    def _registries_by_file(self) -> dict[str, set[str]]:
        """The files whose import hands code to other files, each with those of them that may keep it."""
        keeping = cache(self._find_registry_files)
        registries: dict[str, set[str]] = {}
        for path in self.reachable - self.shared_files:
            if not (handed := self.get_scanned_file(path).hands_to):
                continue
            for target, name, alias in self.edges(path):
                if alias in handed or name == "*":
                    registries.setdefault(path, set()).update(keeping(target))
        return {path: kept for path, kept in registries.items() if kept}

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
        text = self.get_scanned_file(path)
        from_factories = (
            n
            for n, value in text.others.items()
            if self._factory_names.intersection(re.findall(r"\w+", value))
        )
        return text.definitions.union(from_factories)

    def _build_file_list(self, files: Iterable[str]) -> dict[str, str]:
        return {
            os.path.relpath(path, self.root): self.get_scanned_file(path).digest for path in sorted(files)
        }

    def _build_single_file_list(self, path: str) -> dict[str, str]:
        return self._build_file_list([path])

    def _find_changed_file(self, files: set[str]) -> str:
        """A file that was changed, added or removed. The process does not read a module again that it had loaded."""
        entries, below = cache(_list_folder), cache(_list_code_files)
        changed = {
            file
            for path in files
            for file in self._find_referenced_files(path, entries, below) ^ self._named(path)
        }
        for path in files - self._loaded:
            with contextlib.suppress(OSError):
                if scan_file(path).digest == self.get_scanned_file(path).digest:
                    continue
            changed.add(path)
        return os.path.relpath(min(changed), self.root) if changed else ""

    def _compute_transitive_closure(
        self, roots: Iterable[str], follow: Callable[[str], Iterable[str]]
    ) -> set[str]:
        files, new = set[str](), set(roots)
        while new:
            files |= new
            new = {file for path in new for file in follow(path)} - files
        return files

    def _add_package_inits(self, files: set[str]) -> set[str]:
        folders = {os.path.dirname(path) for path in files if path.endswith(".py")}
        above = {
            parent
            for folder in folders
            for parent in self._iter_folder_and_parents(folder)
            if parent != self.root
        }
        return files.union(path + _INIT for path in above | folders if "__init__.py" in self._entries(path))

    def _iter_folder_and_parents(self, folder: str) -> Iterator[str]:
        """A folder, and those above it inside of the project."""
        yield folder
        while folder.startswith(f"{self._home}/"):
            yield (folder := os.path.dirname(folder))

    def _find_files_loaded_by(self, path: str) -> set[str]:
        """The files that a process may load with a file, also by Dagster's search of packages."""
        text, folder = self.get_scanned_file(path), os.path.dirname(path)
        files = self._add_package_inits({path}).union(edge[0] for edge in self.edges(path))
        if "*.py" in text.paths or "sys.path" in text.code:
            files.update(file for file in self._named(path) if file.endswith(".py"))
        if any(word in text.code for word in _DISCOVERS):
            modules = [f"{base}.{name}" for base, name, _ in text.imports] + text.strings + ["defs", ".defs"]
            places = {self._module(folder, re.sub(r"^(\.+)\.(?=\w)|\.$", r"\1", name)) for name in modules}
            places |= {f"{folder}/{name}" for name in text.paths & self._entries(folder)}
            below = {file for place in places - {"", folder} for file in self._below(place)}
            below = {file for file in below or self._below(folder) if file.endswith((".py", ".yaml", ".yml"))}
            self.discovered |= below
            files |= below
        return files

    def _resolve_imports(self, path: str) -> list[tuple[str, str, str]]:
        """The files that a file imports, each with the name that it takes or nothing, and the name that it binds."""
        text, folder, edges = self.get_scanned_file(path), os.path.dirname(path), list[tuple[str, str, str]]()
        classes = [word.rpartition(".")[::2] for word in text.strings] if path.endswith("/defs.yaml") else []
        for module, name, alias in [*text.imports, *((module, name, "") for module, name in classes)]:
            if place := self._module(folder, module):
                if name and (inner := self._find_module_file(f"{place}/{name}")):
                    edges.append((inner, "", alias or name))
                    if (
                        not self._find_module_file(place).endswith(_INIT)
                        or name not in self.get_scanned_file(place + _INIT).others
                    ):
                        continue
                # `import a.b` also binds `a`.
                for _ in range(1 if name or alias else module.count(".") + 1):
                    edges.append(
                        (self._find_module_file(place), name, alias or name or os.path.basename(place))
                    )
                    place = os.path.dirname(place)
        return [edge for edge in edges if edge[0]]

    def _find_module(self, folder: str, module: str) -> str:
        """The path of a module of the project, without its ending; empty if the project has none."""
        parts = module.lstrip(".").split(".")
        if not re.fullmatch(r"[\w.]+", module) or module.partition(".")[0] == "comity":
            return ""
        bases = [self.root, f"{self.root}/src", self._home]
        if dots := len(module) - len(module.lstrip(".")):
            bases = [os.path.normpath(folder + "/.." * (dots - 1))]
        elif self._is_alone:
            bases = [self.root] if parts[0] == os.path.basename(self._home) else []
        elif not self._is_package or "__init__.py" not in self._entries(folder):
            above = os.path.dirname(self.root)
            bases += [folder, above, f"{above}/src"]
            bases += [str(package.parent) for package in Path(folder).parents if package.name == parts[0]]
        if not dots and not self._is_alone and "/dags/" in self.entry:
            # Airflow puts both folders on the import path.
            bases += [f"{self.entry.rpartition('/dags/')[0]}/{name}" for name in ("dags", "plugins")]
        places = [os.path.normpath("/".join([base, *parts])) for base in bases]
        return next(filter(self._find_module_file, places), "") or next(filter(self._entries, places), "")

    def _find_module_file(self, place: str) -> str:
        folder, _, name = place.rpartition("/")
        if name in self._entries(folder) and "__init__.py" in self._entries(place):
            return place + _INIT
        return f"{place}.py" if f"{name}.py" in self._entries(folder) else ""

    def _find_referenced_files(
        self,
        path: str,
        entries: Callable[[str], frozenset[str]] | None = None,
        below: Callable[[str], list[str]] | None = None,
    ) -> set[str]:
        """The files of code that the strings of a file name: by their names, their folder, or their kind."""
        text, entries, below = self.get_scanned_file(path), entries or self._entries, below or self._below
        bases, above = list(self._iter_folder_and_parents(os.path.dirname(path))), os.path.dirname(self._home)
        climbs = "parent" in text.code or "dirname" in text.code
        further = [above] if climbs and not self._is_alone and _CLIMBS.search(text.code) else []
        modules = (self._find_module(bases[0], name) for name in text.runs)
        exact, loose = {self._find_module_file(module) for module in modules if module} - {""}, set[str]()
        near = {name for base in bases + further for name in text.paths & entries(base)}
        for named in near.union(word for word in text.paths if "." in word or "/" in word):
            is_file, fixed = named.endswith(SUFFIXES), re.sub(r"[^/]*[{}*%?\]].*", "", named).lstrip("/")
            places = [
                os.path.normpath(f"{base}/{fixed}")
                for base in ([*bases, above] if is_file and "/" in fixed else bases + further)
                if fixed.startswith("..") or fixed.partition("/")[0] in entries(base)
            ]
            places = [place for place in places if not f"{self._home}/".startswith(f"{place.rstrip('/')}/")]
            exact.update(files := [place for place in places if is_file and os.path.isfile(place)])
            runs_any = "sys.path" in text.code or named.endswith(".py")
            loose.update(f for place in places for f in below(place) if runs_any or not f.endswith(".py"))
            if is_file and not files:
                name = named.rpartition("/")[2]
                ending = f"/{name}" if re.fullmatch(r"\w[\w.-]*", name) else name[name.rfind(".") :]
                loose.update(file for file in below(self._home) if file.endswith(ending))
        dbt = tuple(yml.removesuffix("dbt_project.yml") for yml in loose if yml.endswith("/dbt_project.yml"))
        if dbt and self._uses_dagster_dbt():
            # Each model has its own source.
            loose = {file for file in loose if not file.startswith(dbt)}
        return exact | loose

    def _uses_dagster_dbt(self) -> bool:
        imported = self._compute_transitive_closure(
            [self.entry], lambda path: [edge[0] for edge in self.edges(path)]
        )
        return any("dagster_dbt" in self.get_scanned_file(path).code for path in imported)


def _list_folder(folder: str) -> frozenset[str]:
    with contextlib.suppress(OSError, ValueError):
        return frozenset(os.listdir(folder or "/"))
    return frozenset()


def _list_code_files(folder: str) -> list[str]:
    return (
        list(map(str, find_code_files(Path(folder), (), SUFFIXES).values())) if os.path.isdir(folder) else []
    )
