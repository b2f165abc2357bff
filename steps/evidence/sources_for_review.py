"""Finds the code in a checkout that produces an asset, for `comity code review`.

None of the checkout's code is run. See "The source of an asset" in docs/spec/evidence.md.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from comity.node.client import SourceManifest
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import split_asset_name
from comity.steps.evidence.code_files import find_code_files
from comity.steps.evidence.dbt_sources import DBT_PROJECT_FILE, DbtSources
from comity.steps.evidence.source_scanner import ScannedFile, extract_strings, scan_file
from comity.steps.evidence.sources import ProjectCode
from comity.steps.tables.formats import as_sentence

_TEST_FILE: Final = re.compile(r"(?:^|/)(?:test_\w+|\w+_test|conftest)\.py$")
_DECLARED_NAME: Final = re.compile(
    r'(?:\b(?:name|key)\s*=|AssetSpec\()\s*(?:[\w.]*AssetKey\()?(?:\[[^\]]*?)?"\d+"(?!,\s*")|"\d+":\s*[\w.]*AssetOut'
)
_OUTPUTS: Final = re.compile(r'\boutputs\s*=\s*[\[(][^\])]*|\.write\(\s*"\d+"')
_DBT_ASSET_FACTORY: Final = re.compile(r"(?<!\n@)dbt_assets\(|DbtProjectComponent")
_DYNAMIC_OUTPUTS: Final = re.compile(r"\boutputs\s*=\s*(?!\[[\s\d\",]*\])")


@dataclass(frozen=True, slots=True)
class CheckoutSource:
    """The source files in a checkout that produce one or more assets."""

    entry: str
    """The file that a reviewer should read first, relative to the checkout."""
    assets: tuple[str, ...]
    """The requested asset names that the code may produce. For a wildcard, these are its declared names without
    prefixes.
    """
    file_lists: list[dict[str, str]]
    """Mappings from relative file path to digest, as in `SourceManifest`."""
    root: Path
    """The directory that the paths in `file_lists` are relative to."""

    @property
    def digest(self) -> bytes:
        return SourceManifest(self.file_lists, {"": list(range(len(self.file_lists)))}).compute_digests([""])[
            ""
        ]

    @property
    def files(self) -> dict[str, str]:
        return dict(sorted(pair for files in self.file_lists for pair in files.items()))


def find_asset_sources(
    checkout: Path, patterns: Sequence[str], files: Sequence[Path] = ()
) -> list[CheckoutSource]:
    """Return each distinct set of source files in a checkout that may produce the requested assets.

    Args:
        patterns: asset names as steps specify them, without the member prefix. They may contain `*`.
        files: files that define the assets. If any are given, only sources that contain one are returned.

    Raises:
        `ConfigError`: if no code in the checkout produces a requested asset, or a file can't be read.
    """
    hinted_files = {f"{file.parent.resolve()}/{file.name}" for file in files}
    try:
        producers = list(_iter_asset_producers(checkout.resolve(), hinted_files))
        candidates = [producer for producer in producers if not hinted_files or hinted_files & producer.files]
    except OSError as exc:
        raise ConfigError(f"Cannot read the code in {checkout}: {exc}") from exc
    sources = dict[bytes, CheckoutSource]()
    errors = list[str]()
    dbt_models = list(_iter_dbt_models(checkout.resolve(), producers, errors))
    hinted_paths = {os.path.relpath(file, checkout.resolve()) for file in hinted_files}
    for pattern in patterns:
        matching = _find_matching_models(dbt_models, pattern, hinted_paths)
        others = [
            producer
            for producer in candidates
            if producer.names - {""} or not (matching and producer.runs_dbt)
        ]
        chosen = _find_producers(others, pattern) or (others if hinted_files else [])
        if not chosen and not matching:
            raise ConfigError(
                (
                    f"Found no governed code in {', '.join(map(str, files or [checkout]))} that"
                    f" produces {pattern}. Check the asset name and the directory. If the asset name is"
                    " computed at runtime, specify the file that defines it with --file. For `comity exec`,"
                    " pass the intent file with --file, together with --command."
                )
                + "".join(f" {as_sentence(error)}" for error in errors)
            )
        for candidate in chosen:
            entry = os.path.relpath(candidate.file, checkout.resolve())
            file_lists = candidate.code.build_source(candidate.roots).file_lists
            names = (
                {pattern}
                if "*" not in pattern
                else {n for n in candidate.names if _matches_last_segment(pattern, n)}
            )
            matching.append(CheckoutSource(entry, tuple(names), file_lists, Path(candidate.code.root)))
        for source in matching:
            first = sources.get(digest := source.digest, source)
            sources[digest] = replace(first, assets=tuple(sorted({*first.assets, *source.assets})))
    return list(sources.values())


@dataclass(frozen=True, slots=True)
class _AssetProducer:
    """A piece of code in a repository checkout that may produce assets.

    `names` contains the asset names that the code declares, without their key prefixes. If the code also computes asset
    names at runtime, `names` includes an empty string.
    """

    code: ProjectCode
    file: str
    roots: set[str]
    names: set[str]

    @property
    def files(self) -> set[str]:
        return self.code.collect_dependencies(self.roots) | (
            self.code.shared_files if self.file == self.code.entry else set()
        )

    @property
    def runs_dbt(self) -> bool:
        if self.roots is not self.code.asset_factory_files:
            return any(
                "dbt_assets" in decorators
                for decorators in self.code.get_scanned_file(self.file).assets.values()
            )
        scanned_files = map(self.code.get_scanned_file, self.roots | self.code.shared_files)
        return any(
            _DBT_ASSET_FACTORY.search(" ".join([scanned_file.code, *scanned_file.strings]))
            for scanned_file in scanned_files
        )

    def mentions_name_part(self, part: str) -> bool:
        """Check whether this code mentions one slash-separated segment of an asset name.

        The segment may occur as a top-level Python name or in a string. A format placeholder in a string, such as
        `{name}` or `%s`, matches any text.
        """
        scanned_files = [
            self.code.get_scanned_file(path)
            for path in self.code.collect_dependencies(self.roots) | self.code.shared_files
        ]
        strings = {
            piece
            for scanned_file in scanned_files
            for string in scanned_file.strings
            for piece in string.split("/")
        }
        patterns = (re.sub(r"{[^}]*}|%s", "*", piece) for piece in strings)
        return any(
            part in scanned_file.other_names or part in scanned_file.definitions
            for scanned_file in scanned_files
        ) or any(pattern.strip("*_") and fnmatchcase(part, pattern) for pattern in patterns)


def _iter_dbt_models(
    checkout: Path, candidates: Sequence[_AssetProducer], errors: list[str]
) -> Iterator[tuple[str, CheckoutSource]]:
    """Yield the name and source files of each dbt model, once for each Dagster op that may run the model.

    If a dbt project can't be read, append the reason to `errors`.
    """
    ops = [
        producer.code.build_source(producer.roots).file_lists for producer in candidates if producer.runs_dbt
    ]
    # Under `comity dbt`, a model has only its own files.
    ops = ops or [[]]
    for path, file in find_code_files(checkout, ()).items():
        if file.name == DBT_PROJECT_FILE and "dbt_packages/" not in path:
            try:
                project = DbtSources(file.parent)
            except ConfigError as exc:
                errors.append(str(exc))
                continue
            for name, entry in project.entries.items():
                assets, file_lists = (
                    (project.get_default_asset_name(name) or "*",),
                    project.get_file_lists(name),
                )
                entry_path = path.removesuffix(DBT_PROJECT_FILE) + entry
                yield from (
                    (name, CheckoutSource(entry_path, assets, op + file_lists, file.parent)) for op in ops
                )


def _find_matching_models(
    models: Sequence[tuple[str, CheckoutSource]], pattern: str, hinted_files: set[str]
) -> list[CheckoutSource]:
    """Return the dbt models that match an asset name pattern, or that are defined in one of `hinted_files`.

    Matching by file is needed because `dagster-dbt` can give a model an asset name that is unrelated to the model's
    name.
    """
    last = split_asset_name(pattern)[-1]
    names = {last, re.sub(r"_v\d+$", "", last)}
    return [
        model if "*" in pattern else replace(model, assets=(pattern,))
        for name, model in models
        if name in names
        or matches_pattern(f"*/{pattern}", f"/{model.assets[0]}")
        or model.entry in hinted_files
        or (
            "*" in pattern
            and any(model.entry.startswith(file.removesuffix(DBT_PROJECT_FILE)) for file in hinted_files)
        )
    ]


def _find_producers(candidates: Sequence[_AssetProducer], pattern: str) -> list[_AssetProducer]:
    """Return the pieces of code that may produce an asset whose name matches a pattern.

    Code that declares a matching name is preferred. Otherwise, return the code that may compute such a name at runtime.
    """
    parts = [part for part in split_asset_name(pattern) if "*" not in part]
    declaring = [
        producer
        for producer in candidates
        if any(_matches_last_segment(pattern, name) for name in producer.names)
    ]
    certain_matches = [
        producer
        for producer in declaring
        if all(map(producer.mentions_name_part, parts[: pattern.count("/")]))
    ]
    if certain_matches and "*" not in pattern:
        return certain_matches
    mentioning = [producer for producer in candidates if "" in producer.names or not producer.names]
    mentioning = [producer for producer in mentioning if all(map(producer.mentions_name_part, parts))]
    # If the project has no asset factory, only an installed package can produce the asset.
    return certain_matches + [producer for producer in mentioning if producer.names] or declaring + mentioning


def _matches_last_segment(pattern: str, name: str) -> bool:
    """Check whether `name` can be the last segment of an asset name that matches `pattern`."""
    return bool(name) and split_asset_name(pattern)[-1] in ("*", "**", split_asset_name(name)[-1])


def _iter_asset_producers(checkout: Path, hinted_files: set[str]) -> Iterator[_AssetProducer]:
    paths = hinted_files.union(
        str(path) for name, path in find_code_files(checkout, ()).items() if not _TEST_FILE.search(name)
    )
    scanned_files = {path: scan_file(path) for path in sorted(paths) if path.endswith(".py")}
    for entry in _find_calling_files(scanned_files, "govern"):
        code = ProjectCode(Path(entry))
        for path in sorted(code.reachable):
            if (scanned_file := code.get_scanned_file(path)).assets:
                yield _AssetProducer(
                    code,
                    path,
                    {path},
                    {
                        n
                        for func in scanned_file.assets
                        for n in _get_declared_asset_names(scanned_file, func)
                    },
                )
        has_factory = any(code.get_scanned_file(path).factories for path in code.reachable)
        computes_names = has_factory or code.asset_factory_files & code.discovered - scanned_files.keys()
        yield _AssetProducer(code, entry, code.asset_factory_files, {""} if computes_names else set())
    for entry in _find_calling_files(scanned_files, "step"):
        scanned_file = scanned_files[entry]
        names = set(extract_strings(scanned_file, "".join(_OUTPUTS.findall(scanned_file.code))))
        is_computed = (
            not names or any("{" in name for name in names) or _DYNAMIC_OUTPUTS.search(scanned_file.code)
        )
        yield _AssetProducer(
            ProjectCode(Path(entry)), entry, {entry}, names | ({""} if is_computed else set())
        )


def _get_declared_asset_names(scanned_file: ScannedFile, function: str) -> set[str]:
    """Return the asset names that a function's decorators declare. An empty string stands for computed names."""
    decorators = scanned_file.assets[function]
    if not re.search(r"multi_asset|_assets\b|\b(?:name|key)\s*=", decorators):
        return {function}
    names = {
        name
        for name in extract_strings(scanned_file, "".join(_DECLARED_NAME.findall(decorators)))
        if "{" not in name
    }
    return names | {""} if not names or "multi_asset" in decorators else names


def _find_calling_files(scanned_files: Mapping[str, ScannedFile], function: str) -> list[str]:
    """Return the files that call a Comity function, either directly or through a function in another file."""

    def has_call(scanned_file: ScannedFile, package: str, names: Collection[str]) -> bool:
        imports = [entry for entry in scanned_file.imports if package in f"{entry[0]}.{entry[1]}".split(".")]
        aliases = [alias for _, name, alias in imports if name in names and alias]
        return bool(imports) and any(
            re.search(rf"\b{name}\(|@{name}\b", scanned_file.code) for name in [*names, *aliases]
        )

    callers = [
        path for path, scanned_file in scanned_files.items() if has_call(scanned_file, "comity", [function])
    ]
    for path in callers:
        module = Path(path.removesuffix("/__init__.py")).stem
        functions = [name for name, value in scanned_files[path].other_names.items() if not value]
        callers += [
            file
            for file in scanned_files
            if file not in callers and has_call(scanned_files[file], module, functions)
        ]
    return callers
