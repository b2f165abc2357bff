"""Members of documented classes do what they did, also with the arguments of earlier releases."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import (
    GovernedDuckDBIOManager,
    GovernedFilesIOManager,
    GovernedRunLauncher,
    WriteRefused,
)
from comity.node.client import PermittedOutput, TermForm
from comity.protocol.errors import ConfigError
from dagster_runs import materialize
from fake_node import FakeNode, create_fake_node_directory, make_restrict_decider

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
KEY = dg.AssetKey("released")
TABLE = pd.DataFrame({"days": [1], "name": ["Ada"]})
PERMITTED = PermittedOutput("clinic.example/released", "", "execute", [], all_columns=True)


def test_the_launcher_has_its_inner_launcher_and_its_home(monkeypatch: pytest.MonkeyPatch) -> None:
    inner = dg.DefaultRunLauncher()
    assert GovernedRunLauncher(inner).inner is inner
    monkeypatch.setenv("COMITY_HOME", "named")
    assert [GovernedRunLauncher(inner, home).home() for home in (Path("own"), None)] == [
        Path("own"),
        Path("named"),
    ]
    monkeypatch.delenv("COMITY_HOME")
    with pytest.raises(ConfigError, match="COMITY_HOME"):
        GovernedRunLauncher(inner).home()


@pytest.mark.parametrize("in_files", [True, False])
def test_io_managers_take_the_arguments_of_each_release(tmp_path: Path, *, in_files: bool) -> None:
    files = GovernedFilesIOManager(base=str(tmp_path), publish=["shared"], exchange="")
    manager = files if in_files else GovernedDuckDBIOManager(database=str(tmp_path / "own.duckdb"))
    assert [manager.holds(value) for value in (TABLE, {"mon": TABLE}, "text", pd.DataFrame)] == [
        True,
        True,
        False,
        False,
    ]
    assert (manager.holds(value=TABLE), manager.holds(pd.DataFrame, PERMITTED)) == (True, True)
    assert not manager.holds(kind=str, permitted=PERMITTED)

    manager.before_work(KEY, [PERMITTED], "staged")
    unknown = replace(PERMITTED, obligations=[TermForm("from_the_future")])
    with pytest.raises(WriteRefused, match="from_the_future"):
        manager.before_work(key=KEY, outputs=[unknown], way="dry_run")
    with pytest.raises(WriteRefused, match="Cannot materialize"):
        manager.before_work(
            dg.AssetKey("shared" if in_files else ["comity", "versions"]), [PERMITTED], "staged"
        )


def test_a_step_calls_the_subclass_of_each_release(tmp_path: Path) -> None:
    calls = []

    class Earlier(GovernedFilesIOManager):
        def holds(self, value):
            return super().holds(value)

        def before_work(self, key, outputs, way):
            calls.append((key, way))
            super().before_work(key, outputs, way)

    class Later(GovernedFilesIOManager):
        def holds(self, kind, permitted):
            calls.append(kind)
            return super().holds(kind, permitted)

        def before_work(self, course, key, outputs):
            calls.append((key, course.response.way))
            super().before_work(course, key, outputs)

    @dg.asset
    def released() -> pd.DataFrame:
        return TABLE

    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=make_restrict_decider(["days"])).serve() as node,
    ):
        for kind in (Earlier, Later):
            base = tmp_path / kind.__name__
            assert materialize(node, released, resources={"io_manager": kind(base=str(base))}).success
            assert list(pd.read_parquet(base / "released.parquet")) == ["days"]
    assert (calls.count((KEY, "staged")), calls.count(pd.DataFrame)) == (2, 1)
