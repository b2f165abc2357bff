"""Scans the text of one file of code for its imports, the assets that it defines, and the paths that it names.

Regular expressions do this, not `ast`: they give the same answer under every version of Python, and are faster.
Spec: docs/spec/evidence.md, "The source of an asset".
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from comity.protocol.serialization.identifiers import sha256
from comity.steps.evidence.code_files import SUFFIXES, cache_until_changed

FILE_BYTES_MAX: Final = 16 * 1_048_576
"""One file of code. A larger file is a dump of data, which nobody reviews."""
_ENDING: Final = f"(?:{'|'.join(map(re.escape, SUFFIXES))})"
_FILE: Final = re.compile(rf"(?<![\w./*%{{}}\]?-])[\w./*%{{}}\]?-]*{_ENDING}(?![\w.])")
_WHOLE_FILE: Final = re.compile(rf"\w[\w./-]*{_ENDING}")
_ASIDE: Final = re.compile(
    r'''(#[^\n]*|"(?:""(?:[^"\\]++|\\.|"(?!""))*+""|(?:[^"\\\n]++|\\.)*+)"'''
    r"""|'(?:''(?:[^'\\]++|\\.|'(?!''))*+''|(?:[^'\\\n]++|\\.)*+)')""",
    re.DOTALL,
)
_JOINED: Final = re.compile(r'"\d+"(?:\s*[/,]\s*"\d+"){0,2}\s*[/,]\s*"\d+f"')
_IMPORT: Final = re.compile(r"import\b[ \t]*(\([^)]*\)|[^\n;]*)")
_FROM: Final = re.compile(r"(?:\bfrom\s*([\w.]+?)|^|[;:])\s*$")
_LOADS: Final = re.compile(r"import_module\b|__import__|spec_from_file_location|runpy|pkgutil|\bexec\(")
_STATEMENT: Final = re.compile(r"\n(?=[^\s)\]}])")
_BINDS: Final = re.compile(
    r"(?:async\s+)?(?:def|class|type)\s+(\w+)|(?!else|try|finally|except)([\w, ]+?)\s*(?::[^=\n]+)?=(?!=)\s*([\w.]*)"
)
_IDLE: Final = re.compile(
    r"""(?:import|from)\b|\w?"\d+f?"\s*$|if (?:__name__ ==|[\w.]*TYPE_CHECKING:)|\s*$"""
)
_PATCHES: Final = re.compile(r"setattr|\b(?:exec|eval|globals|vars|patch|with_resources)\b")
_KEEPS: Final = re.compile(
    r"\.(?:append|add|update|setdefault|extend|insert)\(|\]\s*=[^=]|[+|]=|\b(?:global|setattr|singledispatch)\b"
    r"|__(?:init_subclass|subclasses)__|\b(?:self|cls)\.\w+\s*=[^=]"
)
_RUNS_MODULE: Final = re.compile(r"(?<!\S)-m\s+(\w[\w.]*)")
_ASSET: Final = re.compile(r"@(?:\w+\.)*(?:asset|multi_asset|\w+_assets)\b")
_FACTORY: Final = re.compile(r"@[\w.]*asset(?:s|\b)|\b(?:multi_)?asset\(|AssetsDefinition[.(]")
_OTHER: Final = re.compile(
    r"@?(?:\w+\.)*(?:op|job|\w*(?:asset_check|sensor|schedule|source_asset)|define_asset_job|AssetSpec|SourceAsset"
    r"|\w*(?:Schedule|Sensor)Definition|build_schedule\w+|build_\w+_checks)\b(?!\.)"
)
_VALUE: Final = re.compile(r"(?:\w+\.)*(?:(?!Assets)[A-Z]\w*|get\w*ogger|compile)$")


@dataclass(slots=True)
class ScannedFile:
    """One file. Only `digest`, `paths` and `runs` are known of a file that is not Python."""

    digest: str
    paths: set[str] = field(default_factory=set[str])
    """Strings that may name a file of code, or a folder."""
    runs: list[str] = field(default_factory=list[str])
    """The modules that commands such as `python -m tool` run."""
    code: str = ""
    """The text without comments. Each string is replaced by its position in `strings`."""
    strings: list[str] = field(default_factory=list[str])
    imports: list[tuple[str, str, str]] = field(default_factory=list[tuple[str, str, str]])
    """The module, the name that is taken from it or nothing, and the alias or nothing."""
    assets: dict[str, str] = field(default_factory=dict[str, str])
    """The decorators of each top-level function that is an asset."""
    definitions: set[str] = field(default_factory=set[str])
    """The top-level names of assets, jobs, checks, sensors and schedules."""
    others: dict[str, str] = field(default_factory=dict[str, str])
    """The other top-level names, each with the value that is assigned to it."""
    factories: set[str] = field(default_factory=set[str])
    """The top-level names whose code makes assets."""
    may_make: bool = False
    """Whether importing the file may make assets that are not in `assets`."""
    acts: bool = False
    """Whether importing the file may change how other code runs."""
    hands_to: set[str] = field(default_factory=set[str])
    """The words of its decorators, base classes and assigned calls. Importing the file may register code with them."""

    @property
    def may_store_arguments(self) -> bool:
        """Whether the code may keep what it is handed, as a registry does."""
        return _KEEPS.search(self.code) is not None


@cache_until_changed
def scan_file(path: str) -> ScannedFile:
    """Raises: OSError: the file cannot be read, or is too large."""
    if Path(path).stat().st_size > FILE_BYTES_MAX:
        raise OSError(f"{path} exceeds {FILE_BYTES_MAX:,} bytes")
    data = Path(path).read_bytes().replace(b"\r\n", b"\n")
    text, whole = ScannedFile(sha256(data).hex()), data.decode("utf-8-sig", "replace").replace("\r", "\n")
    if not path.endswith(".py"):
        text.paths.update(_FILE.findall(whole))
        text.runs = _find_executed_modules(whole)
        text.strings = re.findall(r"[\w.]+", whole) if path.endswith((".yaml", ".yml")) else []
        return text

    parts = _ASIDE.split(whole)
    text.strings = [part.strip(part[0]) if part[0] != "#" else "" for part in parts[1::2]]
    parts[1::2] = [f'"{at}"' if part[0] != "#" else "" for at, part in enumerate(parts[1::2])]
    for at in [at for at, name in enumerate(text.strings) if "." in name and _WHOLE_FILE.fullmatch(name)]:
        parts[2 * at + 1] = f'"{at}f"'
    text.code = "".join(parts).replace("\\\n", " ")
    _scan_imports(text)
    _scan_paths(text)
    _scan_statements(text)
    return text


def extract_strings(text: ScannedFile, code: str) -> list[str]:
    """The strings in a part of a file's code."""
    return [text.strings[int(at)] for at in re.findall(r'"(\d+)f?"', code) if int(at) < len(text.strings)]


def scan_notebook_cells(cells: list[str]) -> ScannedFile:
    """The imports of a notebook."""
    text = ScannedFile("", code=_ASIDE.sub("", "\n".join(cells)))
    _scan_imports(text)
    return text


def _find_executed_modules(words: str) -> list[str]:
    names = _RUNS_MODULE.findall(words) if "-m" in words else []
    return [name + ending for name in names for ending in ("", ".__main__")]


def _scan_imports(text: ScannedFile) -> None:
    code = text.code
    text.runs = _find_executed_modules(" ".join(text.strings))
    for match in _IMPORT.finditer(code):
        if head := _FROM.search(code[code.rfind("\n", 0, match.start()) + 1 : match.start()]):
            for name, alias in re.findall(r"([\w.]+|\*)(?:\s+as\s+(\w+))?", match[1]):
                text.imports.append((head[1], name, alias) if head[1] else (name, "", alias))
    if any(word in code for word in ("import_", "spec_from", "runpy", "pkgutil", "exec(")):
        fixed = r'import_module\("\d+"\)'
        text.imports += [(name, "", "") for name in extract_strings(text, "".join(re.findall(fixed, code)))]
        if _LOADS.search(_IMPORT.sub(lambda m: m[0].replace("import_module", ""), re.sub(fixed, "", code))):
            text.paths.add("*.py")


def _scan_paths(text: ScannedFile) -> None:
    strings = set(text.strings)
    if 'f"' in text.code:
        # In `here / "sql" / "a.sql"`, the first string does not stand for the whole folder.
        strings = set(extract_strings(text, _JOINED.sub("", text.code)))
        strings.update("/".join(extract_strings(text, joined)) for joined in _JOINED.findall(text.code))
    for string in strings:
        if "." in string:
            # Sentences in docstrings and messages name Python files that never run.
            is_prose = " " in string and "python" not in string
            named = [file for file in _FILE.findall(string) if not (is_prose and file.endswith(".py"))]
            text.paths.update(named)
        if string and " " not in string and "\n" not in string:
            text.paths.add(string)


def _scan_statements(text: ScannedFile) -> None:
    text.acts = "Definitions" in text.code and ("resources" in text.code or "executor" in text.code)
    decorators: list[str] = []
    for statement in _STATEMENT.split(text.code):
        if statement.startswith("@"):
            decorators.append(statement)
            continue
        if _IDLE.match(statement) and ";" not in statement:
            continue
        if (bound := _BINDS.match(statement)) is None:
            text.acts = True
            continue
        if statement.startswith("class"):
            text.hands_to.update(re.findall(r"\w+", statement[bound.end(1) :].partition(":")[0]))
        if bound[1] and not decorators and "sset" not in statement:
            text.others[bound[1]] = ""
            continue
        name, callee = bound[1] or bound[2], bound[3] or ""
        value = "" if bound[1] else statement[bound.start(3) :]
        text.acts |= bool(value and (_PATCHES.search(value) or ";" in value))
        unknown = [line for line in decorators if not (_ASSET.match(line) or _OTHER.match(line))]
        text.acts |= any("register" in line.partition("(")[0] for line in unknown)
        text.hands_to.update(re.findall(r"\w+", " ".join([*unknown, *re.findall(r"([\w.]+)\(", value)])))
        calls_unknown = "(" in value and not (_OTHER.match(callee) or _VALUE.match(callee))
        text.may_make |= bool(unknown) or calls_unknown
        rest = "".join([*unknown, statement])
        if is_factory := "sset" in rest and _FACTORY.search(rest):
            text.factories.add(name)
        if any(map(_ASSET.match, decorators)):
            text.assets[name] = "".join(decorators)
        is_list = value.startswith("[") and {""} < {"", *re.findall(r"\w+", value)} <= {"", *text.definitions}
        is_graph = any("graph_" in line for line in unknown)
        has_known_decorator = len(unknown) < len(decorators)
        if has_known_decorator or is_graph or is_list or _OTHER.match(callee) or (is_factory and value):
            text.definitions.add(name)
        else:
            text.others |= dict.fromkeys(re.findall(r"\w+", name), value)
        decorators = []
