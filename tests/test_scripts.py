"""Tests the development scripts: usage messages, virtual environments, pip settings for uv, and version pins."""

from __future__ import annotations

import ast
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from types import ModuleType

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
CURRENT_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"


def load_script(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("arguments", [[], ["no_such_benchmark"], ["decide_node"]])
def test_bench_usage_error_lists_available_benchmarks(arguments: list[str]) -> None:
    result = subprocess.run(
        [str(ROOT / "scripts/bench"), *arguments], capture_output=True, text=True, check=False
    )
    assert result.returncode == 2
    assert result.stdout == ""
    assert "usage: scripts/bench NAME" in result.stderr
    # What the benchmarks use is none.
    listed = result.stderr.partition("benchmarks:")[2].split()
    assert listed == [
        "agent",
        "attest",
        "audit",
        "bridge",
        "commands",
        "contacts",
        "copies",
        "cost",
        "dbt",
        "decide",
        "engines",
        "export",
        "flood",
        "grow",
        "hierarchy",
        "home",
        "inspect",
        "lineage",
        "log",
        "overview",
        "people",
        "policy",
        "pool",
        "sealed",
        "share",
        "startup",
        "values",
    ]


@pytest.mark.parametrize("arguments", [["-h"], ["--all", "--help"]])
def test_demo_help_lists_all_options_without_installing(tmp_path: Path, arguments: list[str]) -> None:
    # The copy lacks the script that installs.
    (copy := tmp_path / "demo").write_text((ROOT / "scripts/demo").read_text())
    text = subprocess.check_output(["bash", str(copy), *arguments], text=True)
    programs = "".join(path.read_text() for path in ROOT.glob("scripts/demo_*/__main__.py"))
    options = set(re.findall(r'add_argument\(\s*"(--[a-z-]+)', programs))
    assert set(re.findall(r"^  (--[a-z-]+)", text, re.MULTILINE)) == options


def list_used_modules(folder: Path, library_dir: Path | None = None) -> set[str]:
    """The modules that a folder's programs import or name in a text of their own, as whoever starts one does.

    `library_dir`: where modules lie of which it uses some.
    """
    names: set[str] = set()
    pending_files = list(folder.glob("*.py"))
    while pending_files:
        for node in ast.walk(ast.parse(pending_files.pop().read_text())):
            imported_names: list[str] = []
            if isinstance(node, ast.Import):
                imported_names = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node.module:
                imported_names = [node.module]
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                imported_names = [node.value]
            new = {name.partition(".")[0] for name in imported_names if name.isprintable()} - names
            names |= new
            if library_dir is not None:
                pending_files += [
                    file
                    for name in new
                    if name.isidentifier() and (file := library_dir / f"{name}.py").is_file()
                ]
    return names


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "folders", "library_dir"),
    [("bench", ["benches"], ROOT / "tests/support"), ("demo", ["demo_main"], None)],
)
def test_script_installs_dependencies_of_its_programs(
    script: str, folders: list[str], library_dir: Path | None
) -> None:
    used = {name for folder in folders for name in list_used_modules(ROOT / "scripts" / folder, library_dir)}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = project["project"]["optional-dependencies"] | project["dependency-groups"]

    def list_modules(names: Iterable[str]) -> set[str]:
        listed = [requirement for name in names for requirement in lists[name]]
        return {re.split(r"[\[<>=]", requirement)[0].replace("-", "_") for requirement in listed}

    environments = re.findall(
        r'^ *environment "(.*)" "(.*)"$', (ROOT / "scripts" / script).read_text(), re.MULTILINE
    )
    assert environments
    assert used & list_modules(lists) - list_modules(" ".join(environments[-1]).split()) == set()
    # Most benchmarks import pytest through tests/support, so it can't be left to an optional environment.
    if library_dir is not None:
        assert "pytest" in list_modules(" ".join(environments[0]).split())


def resolve_venv(requested_python: str, **more: str) -> subprocess.CompletedProcess[str]:
    """Ask the scripts which folder they work in when COMITY_PYTHON is `requested_python`."""
    return subprocess.run(
        ["bash", "-euc", 'source "$0"; choose_venv; printf %s "$venv"', str(ROOT / "scripts/_environment")],
        env={**os.environ, "COMITY_PYTHON": requested_python, **more},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("requested_python", "venv"), [("", ".venv"), (sys.executable, f".venv-{CURRENT_PYTHON}")]
)
def test_each_requested_python_gets_separate_venv(requested_python: str, venv: str) -> None:
    assert resolve_venv(requested_python).stdout == venv


@pytest.mark.slow
def test_finds_pyenv_python_behind_broken_shim(tmp_path: Path) -> None:
    shim = tmp_path / "shims" / f"python{CURRENT_PYTHON}"
    python = tmp_path / "versions" / f"{CURRENT_PYTHON}.0" / "bin/python"
    for program, script_body in ((shim, "exit 127"), (python, f'exec "{sys.executable}" "$@"')):
        program.parent.mkdir(parents=True)
        program.write_text(f"#!/bin/sh\n{script_body}\n")
        program.chmod(0o755)
    path = f"{shim.parent}:{os.environ['PATH']}"
    assert (
        resolve_venv(CURRENT_PYTHON, PYENV_ROOT=str(tmp_path), PATH=path).stdout == f".venv-{CURRENT_PYTHON}"
    )


@pytest.mark.slow
@pytest.mark.parametrize("requested_python", ["3.9", "/no/such/python"])
def test_unavailable_python_fails_without_fallback(requested_python: str) -> None:
    result = resolve_venv(requested_python)
    assert (result.returncode, result.stdout) == (1, "")
    assert f"COMITY_PYTHON={requested_python}: no Python 3.13 or 3.14" in result.stderr


def test_no_script_hardcodes_venv_path() -> None:
    matching_scripts = [
        path for path in (ROOT / "scripts").glob("[!.]*") if path.is_file() and ".venv/" in path.read_text()
    ]
    assert matching_scripts == []


@pytest.fixture
def settings_module(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ModuleType:
    """Return the translation of settings, on a machine where uv is told nothing by its own means."""
    module = load_script(ROOT / "scripts/_pip_settings.py")
    for name in (*module.UV_INDEX_VARIABLES, "SSL_CERT_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return module


def test_pip_settings_are_translated_to_uv_variables(settings_module: ModuleType) -> None:
    variables = settings_module.build_uv_variables(
        {
            "index-url": "https://index.example/simple",
            "extra-index-url": "https://a.example/simple\nhttps://b.example/simple",
            "find-links": "/wheels /more",
            "cert": "/certificates.pem",
        }
    )
    assert variables == {
        "SSL_CERT_FILE": "/certificates.pem",
        "UV_DEFAULT_INDEX": "https://index.example/simple",
        "UV_EXTRA_INDEX_URL": "https://a.example/simple https://b.example/simple",
        "UV_FIND_LINKS": "/wheels,/more",
        "UV_INDEX_STRATEGY": "unsafe-best-match",
    }


def test_existing_uv_variables_are_not_overridden(
    settings_module: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UV_INDEX_URL", "https://mine.example/simple")
    monkeypatch.setenv("SSL_CERT_FILE", "/mine.pem")
    assert (
        settings_module.build_uv_variables({"index-url": "https://index.example/simple", "cert": "/c.pem"})
        == {}
    )


def test_uv_config_file_is_not_overridden(settings_module: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "uv").mkdir()
    (tmp_path / "uv/uv.toml").touch()
    assert settings_module.build_uv_variables({"index-url": "https://index.example/simple"}) == {}


@pytest.mark.slow
def test_pip_environment_variables_override_config_files(
    settings_module: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PIP_INDEX_URL", "https://variable.example/simple")
    assert settings_module.read_pip_settings()["index-url"] == "https://variable.example/simple"


def test_pins_cover_every_requirement_and_contain_no_index_url():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = project["project"]["optional-dependencies"] | project["dependency-groups"]
    text = "".join(path.read_text() for path in ROOT.glob("scripts/tested_versions/*.txt"))
    assert "/" not in text
    pins = re.findall(r"^(\S+)==(\S+)", text, re.MULTILINE)
    for requirement in map(Requirement, chain(project["project"]["dependencies"], *lists.values())):
        versions = [version for name, version in pins if name == requirement.name]
        assert list(requirement.specifier.filter(versions)), (
            f"{requirement}: run scripts/renew-versions --keep"
        )


def test_every_pin_has_hashes_for_all_platforms():
    for path in ROOT.glob("scripts/tested_versions/*.txt"):
        pins = path.read_text().replace("\\\n", "").splitlines()
        assert [pin for pin in pins if "--hash=sha256:" not in pin] == []
        # A partial mirror lists only the wheel for its own platform.
        compiled = [pin for pin in pins if pin.startswith(("cffi==", "numpy==", "pyyaml==", "rapidfuzz=="))]
        assert min(pin.count("--hash") for pin in compiled) > 10


def install_sample(tmp_path, pin):
    """Run `install_tested` against an index that has versions 1 and 2 of a package."""
    for version in "12":
        with zipfile.ZipFile(tmp_path / f"sample-{version}-py3-none-any.whl", "w") as wheel:
            info = f"sample-{version}.dist-info"
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: sample\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")
    (tmp_path / "pins.txt").write_text(f"{pin}\n")
    script = 'source "$0"; tested=$1; install_tested pins.txt --no-index -f "$1" --target "$1/to" --python "$2" sample'
    command = ["bash", "-euc", script, ROOT / "scripts/_environment", tmp_path, sys.executable]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(("tested_version", "installed_version"), [("1", "1"), ("3", "2")])
def test_installs_pinned_version_unless_missing_from_index(tmp_path, tested_version, installed_version):
    result = install_sample(tmp_path, f"sample=={tested_version}")
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "to" / f"sample-{installed_version}.dist-info").is_dir()
    assert ("unpinned versions" in result.stderr) == (tested_version != installed_version)


@pytest.mark.slow
def test_a_hash_mismatch_does_not_fall_back_to_unpinned_versions(tmp_path):
    result = install_sample(tmp_path, f"sample==1 --hash=sha256:{'0' * 64}")
    assert result.returncode != 0
    assert "doesn't match its hash" in result.stderr
    assert not list(tmp_path.glob("to/sample-*"))


def test_compare_manual_reports_changed_passages_but_not_moved_ones(tmp_path: Path) -> None:
    for folder in ("scripts", "docs"):
        (tmp_path / folder).mkdir()
    script = shutil.copy(ROOT / "scripts/compare-manual", tmp_path / "scripts")
    readme = tmp_path / "README.md"
    readme.write_text("See [the\nguide](a.md).\n\n1. Start.\n2. Wait 5 seconds.\n\n| a | b |\n| c | d |\n")
    command = ["sh", "-c", "git init -q && git add README.md && git write-tree"]
    tree = subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    def compare(*arguments: str) -> subprocess.CompletedProcess[str]:
        invocation = [sys.executable, script, *arguments]
        return subprocess.run(invocation, capture_output=True, text=True, check=False)

    (tmp_path / "docs/new.md").write_text("- Start.\n\nSee [the guide](b.md#c).\n\n| c | d |\n| a | b |\n")
    readme.write_text("Wait 5 seconds.\n")
    assert compare(tree).returncode == 0

    readme.write_text("Wait 6 seconds.\n")
    result = compare(tree, "--json")
    assert result.returncode == 1
    (removed_entry,) = json.loads(result.stdout)["gone"]
    assert (removed_entry["page"], removed_entry["text"]) == ("README.md", "Wait 5 seconds.")
    assert removed_entry["closest"] == {"page": "README.md", "text": "Wait 6 seconds."}
    assert compare("no-such-revision").returncode == 2


def test_compare_spec_reports_lost_numbering_names_limits_and_links(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    (tmp_path / "docs/spec").mkdir(parents=True)
    script = shutil.copy(ROOT / "scripts/compare-spec", tmp_path / "scripts")
    page = tmp_path / "docs/spec" / "votes.md"
    page.write_text("## 1. Asks\n\n2. `relied` has 512 ids ([a.md](a.md) section 3).\n\n| 4a | so |\n")
    command = ["sh", "-c", "git init -q && git add docs && git write-tree"]
    tree = subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    def list_losses() -> list[str]:
        result = subprocess.run([sys.executable, script, tree, "--json"], capture_output=True, check=False)
        losses = json.loads(result.stdout)["lost"].get("votes.md", [])
        assert result.returncode == (1 if losses else 0)
        return losses

    page.write_text(
        "## 1. Requests\n\n2. See [a.md](a.md#x)\n   section 3 for `relied`.\n\n| 4a | reworded |\n"
    )
    assert list_losses() == ["number 512"]
    (tmp_path / "docs/spec/rationale.md").write_text("A request lists 512 IDs.\n")
    assert list_losses() == []

    page.write_text("## 1. Requests\n\nSections 2 and 3 moved.\n\n## 2. Votes\n\n| 4a | reworded |\n")
    assert list_losses() == [
        "step 2 in section 1",
        "row 4a in section 1",
        "link a.md",
        "name relied",
        "reference a.md 3",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "finding"),
    [
        ("export const size = old(1);", ""),
        ("export const size  = old(1);", "format"),
        ("export const isOne = old(1) == 1;", "noDoubleEquals"),
        ("export const size = (value) => old(value);", "TS7006"),
    ],
)
def test_javascript_checks_apply_only_to_modules_that_opt_in(tmp_path: Path, code: str, finding: str) -> None:
    (tmp_path / "old.js").write_text("export function old(value)  { return value == 1 ? value : missing }\n")
    (tmp_path / "new.js").write_text(f'// @ts-check\nimport {{ old }} from "./old.js";\n\n{code}\n')
    result = subprocess.run(
        [ROOT / "scripts/check-js", tmp_path], capture_output=True, text=True, check=False
    )
    assert result.returncode == bool(finding), result.stdout + result.stderr
    assert finding in result.stdout + result.stderr
