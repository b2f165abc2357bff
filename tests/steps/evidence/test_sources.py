"""Tests that an asset's source digest matches a reviewer's checkout and depends only on the asset's code."""

from __future__ import annotations

import importlib
import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pytest

from comity.node.client import SourceManifest
from comity.node.client.problems import RequestRefusedError
from comity.protocol.errors import ConfigError
from comity.steps.evidence.sources_for_review import find_asset_sources
from dagster_runs import get_step_failure
from fake_node import FakeNode, create_fake_node_directory, decide_execute

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

DG = "import dagster as dg\n"
GOVERN = DG + "from comity.dagster_bridge import govern\n"
UNRELATED = {"README.md": "", "tests/test_it.py": GOVERN + "govern(None)\n", "tools/tidy.py": "print(1)\n"}
PACKAGE = {
    "src/ward/__init__.py": "",
    "src/ward/definitions.py": GOVERN
    + "from . import assets\nfrom .jobs import nightly\nfrom .resources import Lab\n"
    "found = dg.load_assets_from_package_module(assets, key_prefix='raw')\n"
    "defs = govern(dg.Definitions(found, jobs=[nightly], resources={'lab': Lab()}))\n",
    "src/ward/jobs.py": DG + "nightly = dg.define_asset_job('nightly')\n",
    "src/ward/resources.py": DG + "class Lab(dg.ConfigurableResource): ...\n",
    "src/ward/assets/__init__.py": "",
    "src/ward/assets/visits.py": DG
    + "from pathlib import Path\nfrom ..clean import (\n  tidy,  # import other\n)\n"
    "@dg.asset\ndef visits() -> None:\n    '''As in tidy.py.'''\n    import ward_units\n"
    "    (Path(__file__).parent.parent / 'sql' / 'visits.sql').read_text()\n",
    "src/ward/assets/beds.py": DG + "from .counting import N\nMOST = 3\n"
    "@dg.asset(name='free_beds', deps=['visits'])\ndef beds() -> None: ...\n",
    "src/ward/assets/counting.py": "N = 1\n",
    "src/ward/clean.py": "def tidy(): ...\n",
    "src/ward/sql/visits.sql": "{% include 'dates.j2' %} select 1\n",
    "src/ward/sql/dates.j2": "",
    "src/ward/sql/other.sql": "",
    "src/ward_units.py": "",
}
SHARED = {"ward/__init__.py", "ward/definitions.py", "ward/resources.py", "ward/assets/__init__.py"}
VISITS = {
    "ward/assets/visits.py",
    "ward/clean.py",
    "ward_units.py",
    "ward/sql/visits.sql",
    "ward/sql/dates.j2",
}
AUTOLOADED = {
    "pyproject.toml": '[tool.dg]\ndirectory_type = "project"\n[tool.dg.project]\nroot_module = "ward"\n',
    "src/ward/__init__.py": "",
    "src/ward/definitions.py": GOVERN + "from pathlib import Path\n@dg.definitions\ndef defs():\n"
    "    return govern(dg.load_from_defs_folder(project_root=Path(__file__).parent.parent.parent))\n",
    "src/ward/defs/__init__.py": "",
    "src/ward/defs/lab.py": DG
    + "@dg.definitions\ndef lab():\n    return dg.Definitions(resources={'lab': 1})\n",
    "src/ward/defs/a.py": DG + "@dg.multi_asset(specs=[dg.AssetSpec(['x', 'a']), dg.AssetSpec('a2')])\n"
    "def both():\n    yield from (dg.MaterializeResult(asset_key=key) for key in (['x', 'a'], 'a2'))\n",
    "src/ward/defs/b.py": DG + "@dg.asset(key=dg.AssetKey(['x', 'b']))\ndef other() -> None: ...\n",
}
LOADING = {"ward/__init__.py", "ward/definitions.py", "ward/defs/__init__.py", "ward/defs/lab.py"}
FACTORIES = {
    "ward.py": DG + "import ward_plain, ward_sites\nfrom ward_gate import gated\n"
    "defs = gated(dg.Definitions([ward_plain.plain, *ward_sites.sites]))\n",
    "ward_gate.py": GOVERN + "def gated(defs):\n    return govern(defs)\n",
    "ward_plain.py": DG + "@dg.asset\ndef plain() -> None: ...\n",
    "ward_sites.py": "from ward_factory import make\nsites = [make(site) for site in ('east', 'west')]\n",
    "ward_factory.py": DG + "def make(site):\n    @dg.asset(name=f'{site}_visits')\n"
    "    def made() -> None:\n        f'{site}.sql'\n    return made\n",
    "queries/east.sql": "",
}
GATED = {"ward.py", "ward_gate.py"}
LAYOUTS = {
    "package": (
        PACKAGE,
        "ward.definitions",
        {
            "raw/visits": SHARED | VISITS,
            "raw/free_beds": SHARED | {"ward/assets/beds.py", "ward/assets/counting.py"},
        },
    ),
    "autoloaded": (
        AUTOLOADED,
        "ward.definitions",
        {"x/a": LOADING | {"ward/defs/a.py"}, "x/b": LOADING | {"ward/defs/b.py"}},
    ),
    "factories": (
        FACTORIES,
        "ward",
        {
            "plain": GATED | {"ward_plain.py"},
            "east_visits": GATED | {"ward_sites.py", "ward_factory.py", "queries/east.sql"},
        },
    ),
}
STEPS = {
    "ward_letters.py": "from ward_steps import making\ndef main():\n    with making('letters'): ...\n",
    "ward_steps.py": "import comity, contextlib\n@contextlib.contextmanager\ndef making(name):\n"
    "    with comity.step(outputs=[name]) as step:\n        yield step\n",
    "ward_counts.py": "from comity import Asset, step\ndef main():\n"
    "    with step(inputs=[], outputs=[Asset('counts')]):\n        return 'counts.sql'\n",
    "sql/counts.sql": "select 1\n",
}


def write(folder: Path, files: dict[str, str], newline: str = "\n") -> Path:
    for name, text in {**UNRELATED, **files}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, newline=newline)
    return folder


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns("*/**")
        monkeypatch.setenv("COMITY_HOME", str(home))
        monkeypatch.chdir(tmp_path)
        yield fake_node


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    def load_module(files: dict[str, str], module: str) -> Any:
        project = write(tmp_path / "project", files)
        monkeypatch.syspath_prepend(project / "src" if (project / "src").exists() else project)
        return importlib.import_module(module)

    yield load_module
    for name in [name for name in sys.modules if name.startswith("ward")]:
        del sys.modules[name]


def run(defs: Any) -> dg.ExecuteInProcessResult:
    defs = defs if isinstance(defs, dg.Definitions) else defs()
    return defs.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False)


def get_sent_digests(node: FakeNode) -> dict[str, bytes]:
    manifests = [request.sources for request in node.steps if request.sources is not None]
    return {
        name: digest
        for manifest in manifests
        for name, digest in manifest.compute_digests(manifest.assets).items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_dagster_run_and_separate_checkout_have_same_source_digests(
    node: FakeNode, load: Any, tmp_path: Path, layout: str
) -> None:
    files, module, expected = LAYOUTS[layout]
    other = write(tmp_path / "elsewhere" / "clone", files, "\r\n")
    sources_by_asset = {asset: find_asset_sources(other, [asset]) for asset in expected}
    assert {asset: set(sources.files) for asset, (sources,) in sources_by_asset.items()} == expected
    with pytest.raises(ConfigError, match="produces misspelled"):
        find_asset_sources(other, ["misspelled"])
    assert run(load(files, module).defs).success
    assert {
        asset: sources.digest for asset, (sources,) in sources_by_asset.items()
    }.items() <= get_sent_digests(node).items()
    assert {sources.digest for sources in find_asset_sources(other, ["**"])} == set(
        get_sent_digests(node).values()
    )


@pytest.mark.slow
def test_python_steps_and_separate_checkout_have_same_source_digests(
    node: FakeNode, load: Any, tmp_path: Path
) -> None:
    other = write(tmp_path / "clone", STEPS, "\r\n")
    for asset, sibling_file in (("letters", "ward_steps.py"), ("counts", "sql/counts.sql")):
        load(STEPS, f"ward_{asset}").main()
        (sources,) = find_asset_sources(other, [asset])
        assert (set(sources.files), sources.digest) == (
            {f"ward_{asset}.py", sibling_file},
            get_sent_digests(node)[asset],
        )
    assert [
        sources.entry for sources in find_asset_sources(other, ["computed"], [other / "ward_counts.py"])
    ] == [sources.entry]


@pytest.mark.parametrize("change", [("return", "_ ="), ("LEAST = 5", "LEAST = 1")])
def test_step_running_stale_code_fails_or_sends_no_source(node: FakeNode, load: Any, change) -> None:
    text = STEPS["ward_counts.py"] + "LEAST = 5\n"
    older_module = load({**STEPS, "ward_counts.py": text.replace(*change)}, "ward_counts")
    Path(older_module.__file__).write_text(text)
    Path(older_module.__cached__).unlink(missing_ok=True)
    with pytest.raises(ConfigError, match="was modified after this process loaded it"):
        older_module.main()
    # Another loader may have rewritten the code, so the step runs.
    older_module.__loader__ = None
    older_module.main()
    assert [request.sources for request in node.steps] == [None]


@pytest.mark.mostly_slow(13)
@pytest.mark.parametrize(
    ("file", "added", "counts"),
    [
        ("assets/beds.py", "LEAST = min(1, 2)\nif __name__ == '__main__':\n    print(1)\n", False),
        ("assets/new.py", DG + "@dg.asset\ndef new(): ...\n", False),
        ("assets/beds.py", "dg.asset.x = 1\n", True),
        ("assets/beds.py", "_ = setattr(dg, 'x', 1)\n", True),
        ("assets/counting.py", "for each in ():\n    pass\n", True),
        ("definitions.py", "from .assets.beds import beds\n", False),
        ("definitions.py", "from .assets.beds import MOST\n", True),
        ("definitions.py", "from .assets import beds as b\nx = b.MOST\n", True),
        ("definitions.py", "from .assets.beds import *\nx = MOST\n", True),
        ("clean.py", "import importlib\nx = importlib.import_module('ward.assets.beds')\n", True),
        ("clean.py", "x = __import__(name)\n", True),
        ("clean.py", "def tool():\n    run([python, '-m', 'ward.assets.beds'])\n", True),
        ("assets/beds.py", "@pd.api.extensions.register_series_accessor('x')\nclass X: ...\n", True),
    ],
)
def test_other_assets_file_is_included_only_if_it_can_affect_asset(
    tmp_path: Path, file: str, added: str, *, counts: bool
) -> None:
    path = f"src/ward/{file}"
    (sources,) = find_asset_sources(
        write(tmp_path, {**PACKAGE, path: PACKAGE.get(path, "") + added}), ["raw/visits"]
    )
    assert (set(sources.files) != SHARED | VISITS) == counts


@pytest.mark.parametrize(
    "use", ["@rule\ndef limit(): ...\n", "class Limit(rule): ...\n", "_ = rule(print)\n"]
)
@pytest.mark.parametrize(("body", "counts"), [("RULES.append(f)", True), ("return f", False)])
def test_file_that_registers_code_with_asset_module_is_included(tmp_path: Path, use, body, counts) -> None:
    clean_path = "src/ward/clean.py"
    beds_path = "src/ward/assets/beds.py"
    files = {
        clean_path: f"{PACKAGE[clean_path]}RULES = []\ndef rule(f):\n    {body}\n",
        beds_path: f"{PACKAGE[beds_path]}from ward.clean import rule\n{use}",
    }
    (sources,) = find_asset_sources(write(tmp_path, PACKAGE | files), ["raw/visits"])
    assert ("ward/assets/beds.py" in sources.files) == counts


def test_symlinked_file_is_measured_by_content(tmp_path: Path) -> None:
    (before,) = find_asset_sources(write(tmp_path / "clone", PACKAGE), ["raw/visits"])
    file = tmp_path / "clone/src/ward/clean.py"
    file.symlink_to(shutil.move(file, tmp_path / "kept.py"))
    assert find_asset_sources(tmp_path / "clone", ["raw/visits"]) == [before]


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("is_reviewed", [True, False])
def test_result_is_discarded_if_reviewed_sql_changes_during_step(
    node: FakeNode, load: Any, is_reviewed
) -> None:
    node.default_decision = lambda request: replace(decide_execute(request), holds_sources=is_reviewed)
    path = "src/ward/assets/visits.py"
    result = run(
        load(
            {**PACKAGE, path: PACKAGE[path].replace("read_text()", "write_text('')")}, "ward.definitions"
        ).defs
    )
    assert result.success != is_reviewed
    assert result.success or "ward/sql/visits.sql changed while" in str(get_step_failure(result, "visits"))


@pytest.mark.parametrize(
    "manifest",
    [
        SourceManifest([], {"a": [0]}),
        SourceManifest([{"a.py": "no digest"}], {"a": [0]}),
        SourceManifest([dict.fromkeys(map(str, range(20_001)), "00" * 32)], {"a": [0]}),
    ],
)
def test_malformed_sources_are_refused(manifest: SourceManifest) -> None:
    with pytest.raises(RequestRefusedError, match="sources"):
        manifest.compute_digests(["a"])
