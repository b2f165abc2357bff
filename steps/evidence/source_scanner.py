"""Scans a code file for its imports, the assets that it defines, and the paths that it mentions.

The scan uses regular expressions instead of `ast`, because they are faster and give the same result on every Python
version. See "The source of an asset" in docs/spec/evidence.md.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from comity.protocol.serialization.identifiers import sha256
from comity.steps.evidence.code_files import CODE_SUFFIXES, cache_until_changed

FILE_BYTES_MAX: Final = 16 * 1_048_576
"""The size limit for a code file. A larger file is a data dump that nobody reviews."""
_SUFFIX: Final = f"(?:{'|'.join(map(re.escape, CODE_SUFFIXES))})"
_FILE_PATH: Final = re.compile(rf"(?<![\w./*%{{}}\]?-])[\w./*%{{}}\]?-]*{_SUFFIX}(?![\w.])")
_LITERAL_FILE_PATH: Final = re.compile(rf"\w[\w./-]*{_SUFFIX}")
_COMMENT_OR_STRING: Final = re.compile(
    r'''(#[^\n]*|"(?:""(?:[^"\\]++|\\.|"(?!""))*+""|(?:[^"\\\n]++|\\.)*+)"'''
    r"""|'(?:''(?:[^'\\]++|\\.|'(?!''))*+''|(?:[^'\\\n]++|\\.)*+)')""",
    re.DOTALL,
)
_JOINED_PATH: Final = re.compile(r'"\d+"(?:\s*[/,]\s*"\d+"){0,2}\s*[/,]\s*"\d+f"')
_IMPORT: Final = re.compile(r"import\b[ \t]*(\([^)]*\)|[^\n;]*)")
_FROM: Final = re.compile(r"(?:\bfrom\s*([\w.]+?)|^|[;:])\s*$")
_DYNAMIC_LOAD: Final = re.compile(
    r"import_module\b|__import__|spec_from_file_location|runpy|pkgutil|\bexec\("
)
_STATEMENT: Final = re.compile(r"\n(?=[^\s)\]}])")
_BINDING: Final = re.compile(
    r"(?:async\s+)?(?:def|class|type)\s+(\w+)|(?!else|try|finally|except)([\w, ]+?)\s*(?::[^=\n]+)?=(?!=)\s*([\w.]*)"
)
_INERT_STATEMENT: Final = re.compile(
    r"""(?:import|from)\b|\w?"\d+f?"\s*$|if (?:__name__ ==|[\w.]*TYPE_CHECKING:)|\s*$"""
)
_MONKEYPATCH: Final = re.compile(r"setattr|\b(?:exec|eval|globals|vars|patch|with_resources)\b")
_STORES_VALUE: Final = re.compile(
    r"\.(?:append|add|update|setdefault|extend|insert)\(|\]\s*=[^=]|[+|]=|\b(?:global|setattr|singledispatch)\b"
    r"|__(?:init_subclass|subclasses)__|\b(?:self|cls)\.\w+\s*=[^=]"
)
_RUNS_MODULE: Final = re.compile(r"(?<!\S)-m\s+(\w[\w.]*)")
_ASSET: Final = re.compile(r"@(?:\w+\.)*(?:asset|multi_asset|\w+_assets)\b")
_FACTORY: Final = re.compile(r"@[\w.]*asset(?:s|\b)|\b(?:multi_)?asset\(|AssetsDefinition[.(]")
_OTHER_DEFINITION: Final = re.compile(
    r"@?(?:\w+\.)*(?:op|job|\w*(?:asset_check|sensor|schedule|source_asset)|define_asset_job|AssetSpec|SourceAsset"
    r"|\w*(?:Schedule|Sensor)Definition|build_schedule\w+|build_\w+_checks)\b(?!\.)"
)
_PLAIN_VALUE_CALL: Final = re.compile(r"(?:\w+\.)*(?:(?!Assets)[A-Z]\w*|get\w*ogger|compile)$")


@dataclass(slots=True)
class ScannedFile:
    """The result of scanning one code file.

    For a file that isn't Python, only `digest`, `paths`, and `executed_modules` are set, plus `strings` for YAML.
    """

    digest: str
    paths: set[str] = field(default_factory=set[str])
    """Strings that may be the path of a code file or a directory."""
    executed_modules: list[str] = field(default_factory=list[str])
    """The modules that are run by commands such as `python -m tool`."""
    code: str = ""
    """The source without comments, in which each string literal is replaced by its index in `strings`."""
    strings: list[str] = field(default_factory=list[str])
    imports: list[tuple[str, str, str]] = field(default_factory=list[tuple[str, str, str]])
    """The module, imported name, and alias of each import. The name and the alias may be empty."""
    assets: dict[str, str] = field(default_factory=dict[str, str])
    """The decorators of each top-level function that defines an asset, keyed by function name."""
    definitions: set[str] = field(default_factory=set[str])
    """The top-level names of assets, jobs, checks, sensors and schedules."""
    other_names: dict[str, str] = field(default_factory=dict[str, str])
    """All other top-level names, each with the source of its assigned value."""
    factories: set[str] = field(default_factory=set[str])
    """The top-level names whose code creates assets."""
    may_create_assets: bool = False
    """Whether importing the file may create assets that are not in `assets`."""
    has_side_effects: bool = False
    """Whether importing the file may change how other code runs."""
    possible_registrars: set[str] = field(default_factory=set[str])
    """The identifiers in the file's decorators, base classes, and assigned calls.

    Importing the file may register code with these objects.
    """

    @property
    def may_store_arguments(self) -> bool:
        """Whether the file's code may keep objects that other code passes in, as a plugin registry does."""
        return _STORES_VALUE.search(self.code) is not None


@cache_until_changed
def scan_file(path: str) -> ScannedFile:
    """Scan a code file for its imports, definitions, and paths.

    Raises:
        OSError: if the file can't be read or is too large.
    """
    if Path(path).stat().st_size > FILE_BYTES_MAX:
        raise OSError(f"{path} exceeds {FILE_BYTES_MAX:,} bytes")
    data = Path(path).read_bytes().replace(b"\r\n", b"\n")
    scanned_file = ScannedFile(sha256(data).hex())
    content = data.decode("utf-8-sig", "replace").replace("\r", "\n")
    if not path.endswith(".py"):
        scanned_file.paths.update(_FILE_PATH.findall(content))
        scanned_file.executed_modules = _find_executed_modules(content)
        scanned_file.strings = re.findall(r"[\w.]+", content) if path.endswith((".yaml", ".yml")) else []
        return scanned_file

    parts = _COMMENT_OR_STRING.split(content)
    scanned_file.strings = [part.strip(part[0]) if part[0] != "#" else "" for part in parts[1::2]]
    parts[1::2] = [f'"{at}"' if part[0] != "#" else "" for at, part in enumerate(parts[1::2])]
    for at in [
        at
        for at, name in enumerate(scanned_file.strings)
        if "." in name and _LITERAL_FILE_PATH.fullmatch(name)
    ]:
        parts[2 * at + 1] = f'"{at}f"'
    scanned_file.code = "".join(parts).replace("\\\n", " ")
    _scan_imports(scanned_file)
    _scan_paths(scanned_file)
    _scan_statements(scanned_file)
    return scanned_file


def extract_strings(scanned_file: ScannedFile, code: str) -> list[str]:
    """Return the string literals that occur in a fragment of a scanned file's code.

    Scanning replaces each literal in `ScannedFile.code` with a numbered placeholder, and this function looks up the
    original strings.
    """
    return [
        scanned_file.strings[int(at)]
        for at in re.findall(r'"(\d+)f?"', code)
        if int(at) < len(scanned_file.strings)
    ]


def scan_notebook_cells(cells: list[str]) -> ScannedFile:
    """Scan a notebook's cells for imports only."""
    scanned_file = ScannedFile("", code=_COMMENT_OR_STRING.sub("", "\n".join(cells)))
    _scan_imports(scanned_file)
    return scanned_file


def _find_executed_modules(command_text: str) -> list[str]:
    names = _RUNS_MODULE.findall(command_text) if "-m" in command_text else []
    return [name + suffix for name in names for suffix in ("", ".__main__")]


def _scan_imports(scanned_file: ScannedFile) -> None:
    code = scanned_file.code
    scanned_file.executed_modules = _find_executed_modules(" ".join(scanned_file.strings))
    for match in _IMPORT.finditer(code):
        if head := _FROM.search(code[code.rfind("\n", 0, match.start()) + 1 : match.start()]):
            for name, alias in re.findall(r"([\w.]+|\*)(?:\s+as\s+(\w+))?", match[1]):
                scanned_file.imports.append((head[1], name, alias) if head[1] else (name, "", alias))
    if any(marker in code for marker in ("import_", "spec_from", "runpy", "pkgutil", "exec(")):
        literal_import = r'import_module\("\d+"\)'
        scanned_file.imports += [
            (name, "", "")
            for name in extract_strings(scanned_file, "".join(re.findall(literal_import, code)))
        ]
        if _DYNAMIC_LOAD.search(
            _IMPORT.sub(lambda m: m[0].replace("import_module", ""), re.sub(literal_import, "", code))
        ):
            scanned_file.paths.add("*.py")


def _scan_paths(scanned_file: ScannedFile) -> None:
    strings = set(scanned_file.strings)
    if 'f"' in scanned_file.code:
        # In `here / "sql" / "a.sql"`, the string `"sql"` doesn't refer to the whole directory.
        strings = set(extract_strings(scanned_file, _JOINED_PATH.sub("", scanned_file.code)))
        strings.update(
            "/".join(extract_strings(scanned_file, joined))
            for joined in _JOINED_PATH.findall(scanned_file.code)
        )
    for string in strings:
        if "." in string:
            # Prose in docstrings and messages often mentions Python files that never run.
            is_prose = " " in string and "python" not in string
            file_paths = [
                file for file in _FILE_PATH.findall(string) if not (is_prose and file.endswith(".py"))
            ]
            scanned_file.paths.update(file_paths)
        if string and " " not in string and "\n" not in string:
            scanned_file.paths.add(string)


def _scan_statements(scanned_file: ScannedFile) -> None:
    scanned_file.has_side_effects = "Definitions" in scanned_file.code and (
        "resources" in scanned_file.code or "executor" in scanned_file.code
    )
    decorators: list[str] = []
    for statement in _STATEMENT.split(scanned_file.code):
        if statement.startswith("@"):
            decorators.append(statement)
            continue
        if _INERT_STATEMENT.match(statement) and ";" not in statement:
            continue
        if (binding := _BINDING.match(statement)) is None:
            scanned_file.has_side_effects = True
            continue
        if statement.startswith("class"):
            scanned_file.possible_registrars.update(
                re.findall(r"\w+", statement[binding.end(1) :].partition(":")[0])
            )
        if binding[1] and not decorators and "sset" not in statement:
            scanned_file.other_names[binding[1]] = ""
            continue
        name = binding[1] or binding[2]
        callee = binding[3] or ""
        value = "" if binding[1] else statement[binding.start(3) :]
        scanned_file.has_side_effects |= bool(value and (_MONKEYPATCH.search(value) or ";" in value))
        unknown_decorators = [
            line for line in decorators if not (_ASSET.match(line) or _OTHER_DEFINITION.match(line))
        ]
        scanned_file.has_side_effects |= any(
            "register" in line.partition("(")[0] for line in unknown_decorators
        )
        scanned_file.possible_registrars.update(
            re.findall(r"\w+", " ".join([*unknown_decorators, *re.findall(r"([\w.]+)\(", value)]))
        )
        calls_unknown = "(" in value and not (
            _OTHER_DEFINITION.match(callee) or _PLAIN_VALUE_CALL.match(callee)
        )
        scanned_file.may_create_assets |= bool(unknown_decorators) or calls_unknown
        rest = "".join([*unknown_decorators, statement])
        if is_factory := "sset" in rest and _FACTORY.search(rest):
            scanned_file.factories.add(name)
        if any(map(_ASSET.match, decorators)):
            scanned_file.assets[name] = "".join(decorators)
        is_list = value.startswith("[") and {""} < {"", *re.findall(r"\w+", value)} <= {
            "",
            *scanned_file.definitions,
        }
        is_graph = any("graph_" in line for line in unknown_decorators)
        has_known_decorator = len(unknown_decorators) < len(decorators)
        if (
            has_known_decorator
            or is_graph
            or is_list
            or _OTHER_DEFINITION.match(callee)
            or (is_factory and value)
        ):
            scanned_file.definitions.add(name)
        else:
            scanned_file.other_names |= dict.fromkeys(re.findall(r"\w+", name), value)
        decorators = []
