"""A documented module without `__all__` keeps all public names that a release has defined in it, and their parameters.

`surface.txt` has only the names of such a module that the manual shows. Programs import its other names, too.
"""

from __future__ import annotations

import ast
import inspect
import re
import subprocess
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from comity.node import asking
from comity.protocol.errors import ConfigError
from comity.protocol.limits import RECORD_BYTES_MAX
from sample_records import build_sample_records
from surface import parse_surface

ROOT = Path(__file__).parents[2]
RELEASES = sorted(file.parent for file in Path(__file__).parent.glob("*/surface.txt"))


def run_git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout


def iter_definitions(source: str) -> Iterator[tuple[str, list[str]]]:
    """The names that a module defines, each with its parameters if it is a function."""
    for node in ast.parse(source).body:
        match node:
            case ast.FunctionDef(name=name, args=arguments):
                yield name, [parameter.arg for parameter in (*arguments.args, *arguments.kwonlyargs)]
            case (
                ast.ClassDef(name=name)
                | ast.AnnAssign(target=ast.Name(id=name))
                | ast.Assign(targets=[ast.Name(id=name)])
            ):
                yield name, []


def iter_missing_names(module_name: str, source: str) -> Iterator[str]:
    module = import_module(module_name)
    defined = dict(iter_definitions(source))
    if "__all__" in defined:
        return
    for name, parameters in defined.items():
        if name.startswith("_"):
            continue
        if not hasattr(module, name):
            yield f"{module_name}.{name}"
        elif parameters:
            present = inspect.signature(getattr(module, name)).parameters
            yield from (f"{module_name}.{name}({old}=)" for old in parameters if old not in present)


@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
def test_a_documented_module_keeps_its_names(release: Path) -> None:
    if not run_git("ls-tree", release.name):
        pytest.skip(f"the history has no {release.name}")
    surface = parse_surface((release / "surface.txt").read_text(encoding="utf-8"))
    modules = {name.partition("(")[0].rpartition(".")[0] for name in surface if name.startswith("comity.")}
    # Packages have no such file, and all of them have `__all__`.
    sources = {
        name: run_git("show", f"{release.name}:{'/'.join(name.split('.')[1:])}.py") for name in modules
    }
    assert any(re.search(r"def (sign_)?launch_ticket", source) for source in sources.values())
    assert [lost for name, source in sources.items() for lost in iter_missing_names(name, source)] == []


def test_asking_builds_a_step_under_its_earlier_names() -> None:
    request = asking.step_form(None, words=asking.StepWords(assets=("released",)))
    assert ([output.asset for output in request.outputs], request.code) == (
        ["released"],
        asking.NO_CODE,
    )
    assert (asking.RECORD_BYTES_MAX, asking.STEP_BYTES_MAX) == (
        RECORD_BYTES_MAX,
        4 * 1_048_576,
    )


def test_asking_shows_an_intent_with_the_arguments_of_each_release() -> None:
    intent = build_sample_records()["intent"]
    details = {"standing": "open", "purpose": "forged"}
    intent_view = asking.shown_intent(details, intent)
    assert (intent_view["standing"], intent_view["purpose"]) == (
        "open",
        asking.intent_body(intent).purpose,
    )
    assert asking.shown_intent(said=details, record=intent) == intent_view
    assert asking.shown_intent(details=details, record=intent) == intent_view
    with pytest.raises(TypeError, match="either"):
        asking.shown_intent(details, intent, said=details)
    with pytest.raises(ConfigError, match="an intent is required"):
        asking.intent_body(build_sample_records()["permit"])


def test_client_types_in_the_released_python_reference_are_importable() -> None:
    # Programs need these types to call `NodeClient`, although the package's `__all__` doesn't list them all.
    page = run_git("show", "ff3d8104:docs/reference/python.md")
    section = page.partition("### `NodeClient`")[2].partition("\n## ")[0]
    reference = set(re.findall(r"\w+", " ".join(re.findall(r"`[^`\n]+`", section))))
    if not reference:
        pytest.skip("the history has no ff3d8104")
    types = re.findall(
        r"^ff3d8104:([\w/]+)\.py:class (\w+)",
        run_git("grep", "^class ", "ff3d8104", "--", "node/client"),
        re.MULTILINE,
    )
    documented_types = [
        (f"comity.{path.replace('/', '.')}", name) for path, name in types if name in reference
    ]
    assert ("comity.node.client.key_forms", "KeysForm") in documented_types
    assert [
        (module, name) for module, name in documented_types if not hasattr(import_module(module), name)
    ] == []
