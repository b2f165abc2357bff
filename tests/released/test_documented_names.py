"""Tests that each name in the manual of 0.8.0 still exists, or was removed with an upgrade step.

The manual comes from the Git history. Each `check_*` function yields every name of one kind that it shows, together
with whether a program can still use that name.
"""

import ast
import importlib
import inspect
import io
import pkgutil
import re
import subprocess
import tarfile
from pathlib import Path

import pytest

from comity import __version__
from comity.node.api.app import build_api_document
from manual import ROOT
from manual.reference import json as json_reference
from surface import build_command_surface

MANUAL_COMMIT = "fd322400e"
REMOVALS = {
    "comity observe": "Replace `comity observe` with `comity audit-mode`",
}
"""Each removed name, with a phrase from its upgrade step in `CHANGELOG.md` or `docs/upgrade.md`."""
RELEASES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/study.tar.xz"))


def run_git(*arguments):
    result = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    if result.returncode:
        pytest.skip("the Git history doesn't have the release")
    return result.stdout


@pytest.fixture(scope="module")
def manual():
    """The text of the release's pages and examples, by path."""
    data = run_git("archive", MANUAL_COMMIT, "README.md", "docs", "examples")
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        return {
            member.name: archive.extractfile(member).read().decode(errors="replace")
            for member in archive
            if member.isfile() and not member.name.endswith(".png")
        }


def split_sections(page):
    """Return each heading below the title, without its backticks, together with the text up to the next heading."""
    _, *parts = re.split(r"^#{2,} (.+)$", page, flags=re.MULTILINE)
    return [(heading.replace("`", ""), text) for heading, text in zip(parts[::2], parts[1::2], strict=True)]


def iter_rows(text, *titles):
    """Yield the cells of each row in the tables whose first column has one of `titles`."""
    for table in re.findall(r"(?:^\|.*\n?)+", text, re.MULTILINE):
        header, _, *rows = (re.split(r"(?<!\\)\|", line)[1:-1] for line in table.splitlines())
        if header[0].strip() in titles:
            for row in rows:
                yield [cell.strip().replace("\\|", "|") for cell in row]


# Python


def resolve(path):
    try:
        return pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return None


def has_member(owner, name):
    """Check for an attribute, a declared field, or an attribute that the constructor sets."""
    if hasattr(owner, name):
        return True
    for base in getattr(owner, "__mro__", ()):
        constructor = getattr(vars(base).get("__init__"), "__code__", None)
        if name in inspect.get_annotations(base) or (constructor and name in constructor.co_names):
            return True
    return False


def check_signature(path, signature):
    """Check that the parameters keep their names and positions, and that no other parameter has become required."""
    if resolve(path) is None:
        yield path, False
        return
    current = dict(inspect.signature(resolve(path)).parameters)
    current.pop("self", None)
    shown = ast.parse(f"def f{signature[signature.index('(') :]}: ...").body[0].args
    positional = [name for name, parameter in current.items() if parameter.kind < parameter.VAR_POSITIONAL]
    for position, argument in enumerate(shown.args):
        yield f"{path}({argument.arg})", positional[position : position + 1] == [argument.arg]
    for argument in shown.kwonlyargs:
        yield f"{path}({argument.arg})", argument.arg in current

    required = {argument.arg for argument in shown.args[: len(shown.args) - len(shown.defaults)]}
    for argument, default in zip(shown.kwonlyargs, shown.kw_defaults, strict=True):
        if default is None:
            required.add(argument.arg)
    for name, parameter in current.items():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.default is parameter.empty and not is_variadic:
            yield f"{path} without {name}", name in required


def check_python_object(path, text):
    """Check a function or class, with the signature and the members that its section shows."""
    yield path, resolve(path) is not None
    if signature := re.match(r"\s*```python\n([\w.]+\(.*?)\n```", text, re.DOTALL):
        yield from check_signature(path, signature[1])
    for row in iter_rows(text, "Attribute", "Property", "Method"):
        member = row[0].strip("`")
        name = member.partition("(")[0]
        yield f"{path}.{name}", has_member(resolve(path), name)
        if "(" in member:
            yield from check_signature(f"{path}.{name}", member)


def check_python_reference(manual):
    page = manual["docs/reference/python.md"].partition("## Metadata and tags in Dagster")[0]
    module = ""
    for heading, text in split_sections(page):
        if heading.startswith("Module "):
            module = heading.removeprefix("Module ")
        elif heading in ("Constants", "Other exports"):
            for name in re.findall(r"`(\w+)`", text):
                yield f"{module}.{name}", hasattr(importlib.import_module(module), name)
        elif heading in ("Client errors", "Request and response types"):
            for name, _, *fields in iter_rows(text, "Error", "Class"):
                path = f"{module}.{name.strip('`')}"
                yield path, resolve(path) is not None
                for field in re.findall(r"`(\w+)`", "".join(fields)):
                    yield f"{path}.{field}", has_member(resolve(path), field)
        else:
            name = heading.removeprefix("comity.").removesuffix(" objects")
            yield from check_python_object(f"{module}.{name}", text)


def check_python_imports(manual):
    for text in manual.values():
        for module, names in re.findall(r"^ *from (comity[\w.]*) import (\([^)]+\)|.+)", text, re.MULTILINE):
            for name in re.findall(r"\w+", re.sub(r"#.*| as \w+", "", names)):
                yield f"{module}.{name}", resolve(f"{module}.{name}") is not None
        for path in re.findall(r"(?:module: |python -m )(comity[\w.]+)", text):
            yield path, importlib.util.find_spec(path) is not None


# Commands


def check_command(surface, words):
    """Check the subcommands and options in the words that follow `comity`."""
    name = "comity"
    while words and any(other.startswith(f"{name} ") for other in surface) and words[0][0].islower():
        name += f" {words.pop(0)}"
        yield name, name in surface
        if name not in surface:
            return
    for word in words:
        # The remaining words belong to another program.
        if word == "--" or (name == "comity dbt" and word[0].islower()):
            return
        if option := re.match(r"--[a-z][\w-]*", word):
            yield f"{name} {option[0]}", option[0] in {*surface[name], "--help"}


def check_command_reference(manual):
    surface = build_command_surface()
    for heading, text in split_sections(manual["docs/reference/commands.md"]):
        if heading.startswith("comity "):
            yield heading, heading in surface
            shown = [row[0] for row in iter_rows(text, "Argument or option")]
            shown += re.findall(r"^\[Common options].*", text, re.MULTILINE)
            for option in re.findall(r"--[a-z][\w-]*", " ".join(shown)):
                yield f"{heading} {option}", option in surface.get(heading, ())


def check_command_lines(manual):
    surface = build_command_surface()
    for path, text in manual.items():
        # In the specification, strings such as `comity key id` are inputs to hashes.
        if path.startswith("docs/spec/"):
            continue
        joined = text.replace("\\\n", " ")
        # A command follows a backtick, a prompt, a shell operator, or the start of a line.
        for line in re.findall(r"(?:^ *|`|\$ |\$\(|[|&;] |run: )comity ([^`\n|&;#)]+)", joined, re.MULTILINE):
            yield from check_command(surface, re.findall(r"'[^']*'|\"[^\"]*\"|[^\s.,:]\S*", line))


# Routes and JSON fields


def check_routes(manual):
    paths = build_api_document()["paths"]
    for route, _, query in iter_rows(manual["docs/reference/local-api.md"], "Route"):
        method, path = route.strip("`").split()
        operation = paths.get(path, {}).get(method.lower())
        yield f"{method} {path}", operation is not None
        parameters = {parameter["name"] for parameter in (operation or {}).get("parameters", ())}
        for name in re.findall(r"`(\w+)`", query):
            yield f"{method} {path}?{name}", name in parameters


def list_json_fields(page):
    """Return the fields in each section of the JSON reference, as in `comity why: what`."""
    fields = set()
    for heading, text in split_sections(page):
        for row in iter_rows(text, "Field"):
            fields.update(f"{heading}: {name}" for name in re.findall(r"`(\w+)`", row[0]))
    return fields


def check_json_fields(manual):
    current = list_json_fields(json_reference.page())
    page = manual["docs/reference/json.md"]
    for name in list_json_fields(page):
        yield name, name in current


CHECKS = {
    check_python_reference: "comity.node.client.NodeClient.get_step(wait_s)",
    check_python_imports: "comity.dagster_bridge.govern",
    check_command_reference: "comity node init --observe",
    check_command_lines: "comity coalition upgrade --out",
    check_routes: "GET /v1/steps/{intent}?wait_s",
    check_json_fields: "comity why: may_be_overwritten",
}
"""Each check, with a name that it has to find, so that a check can't pass by finding nothing."""


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_documented_names_still_exist(manual, check):
    results = set(check(manual))
    assert (CHECKS[check], True) in results
    removed = tuple(f"{name} " for name in REMOVALS)
    assert sorted(name for name, exists in results if not exists and not f"{name} ".startswith(removed)) == []


@pytest.mark.parametrize("name", REMOVALS)
def test_removed_name_has_an_upgrade_step(name):
    pages = [(ROOT / path).read_text(encoding="utf-8") for path in ("CHANGELOG.md", "docs/upgrade.md")]
    assert REMOVALS[name] in " ".join(" ".join(pages).split())


@pytest.mark.parametrize("release", RELEASES)
def test_current_version_is_not_that_of_a_release(release):
    assert (
        f'__version__ = "{__version__}"' not in run_git("show", f"{release}:src/comity/__init__.py").decode()
    )
    assert re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[0] == __version__
    assert f"\nversion: {__version__}\n" in (ROOT / "deploy/helm/comity/Chart.yaml").read_text()
