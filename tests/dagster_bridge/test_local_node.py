"""Tests the local node, which starts with a project's own policy when a developer runs the project without a node."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import msgspec
import pandas as pd
import pytest
from dagster._generate import generate_project

from comity import step
from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets, partner_sensor
from comity.dagster_bridge.projects.table_discovery import discover_tables
from comity.node.client.local_node import LocalNode, find_local_node_for_code, is_development
from comity.node.coalition.initial_policy import (
    ProjectAsset,
    generate_policy_files,
    write_missing_policy_files,
)
from comity.node.dev.lifeline import build_lifeline_command
from comity.node.dev.processes import start_process, stop_processes
from comity.node.launching.dagster_webserver import Launch
from comity.steps.node_access.governed_assets import GOVERNED_FILE, read_governed_assets
from comity.steps.node_access.node_location import resolve_project_node
from command_line import run_comity
from dagster_service import DagsterDeployment
from in_process_nodes import create_short_temp_dir
from local_nodes import find_local_node_pids
from ports import find_free_ports

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning")

POLICY = """\
rules = "policy.cedar"

[[assets]]
pattern = "*/released"
data_class = "released"
columns = { name = "identifier", days = "plain" }

[[assets]]
pattern = "*/**"
data_class = "data"
"""
RULES = """\
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);

@id("names") @mode("restrict") @reason("names_stay")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "identifier" };
"""


@pytest.fixture
def project(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder of a project on a developer's machine. Local nodes that the test has started end with it."""
    with create_short_temp_dir() as directory:
        for name in ("COMITY_HOME", "DAGSTER_IS_DEV_CLI"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("COMITY_LOCAL", "1")
        monkeypatch.setenv("HOME", str(directory))
        monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
        folder = directory / "project"
        folder.mkdir()
        monkeypatch.chdir(folder)
        yield folder
        for pid in find_local_node_pids(directory):
            os.kill(pid, signal.SIGKILL)


def write_rules(project: Path, rules: str = RULES, policy: str = POLICY) -> None:
    (project / "comity").mkdir(exist_ok=True)
    (project / "comity" / "policy.toml").write_text(policy)
    (project / "comity" / "policy.cedar").write_text(rules)


class Kept(dg.ConfigurableIOManager):
    """The project's own store, which holds production's data."""

    place: str

    def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
        (Path(self.place) / context.asset_key.to_user_string()).write_text(str(list(obj)))

    def load_input(self, context: dg.InputContext) -> pd.DataFrame:
        return pd.DataFrame({"name": ["a"], "days": [1]})


def run(project: Path) -> dg.ExecuteInProcessResult:
    """Load the project anew and run it, as a new process does."""

    @dg.asset
    def released(outside: pd.DataFrame) -> pd.DataFrame:
        return outside

    @dg.asset(io_manager_key="warehouse")
    def counted(released: pd.DataFrame) -> pd.DataFrame:
        return released

    @dg.asset
    def sent(released: pd.DataFrame) -> None:
        (project / "production" / "sent").write_text("")

    @dg.observable_source_asset
    def watched() -> dg.DataVersion:
        return dg.DataVersion("1")

    production_dir = project / "production"
    production_dir.mkdir(exist_ok=True)
    store = Kept(place=str(production_dir))
    outside = dg.AssetSpec("outside")
    definitions = dg.Definitions(
        [outside, released, counted, sent, watched], resources={"io_manager": store, "warehouse": store}
    )
    defs = govern(definitions, code_root=project)
    with dg.instance_for_test() as instance:
        return defs.resolve_implicit_global_asset_job_def().execute_in_process(
            instance=instance, raise_on_error=False
        )


def get_materialized_assets(result: dg.ExecuteInProcessResult) -> set[str]:
    return {
        event.asset_key.to_user_string()
        for event in result.get_asset_materialization_events()
        if event.asset_key
    }


def get_errors(result: dg.ExecuteInProcessResult) -> str:
    return "\n".join(
        str(event.step_failure_data.error) for event in result.all_events if event.is_step_failure
    )


def test_project_without_policy_runs_unchanged_in_audit_mode(
    project: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(project).success
    assert sorted(path.name for path in (project / "production").iterdir()) == ["counted", "released", "sent"]
    assert f"comity policy template {project}/comity" in capfd.readouterr().err
    assert "local.test/released is in audit mode" in run_comity("why", "released").output
    report_output = run_comity("audit-mode", "report").output
    assert "comity policy template comity --dagster ." in report_output
    assert "comity audit-mode end" not in report_output


@pytest.mark.slow
def test_preview_without_policy_does_not_write_to_production_store(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMITY_PREVIEW", "pr-12")
    assert not run(project).success
    assert list((project / "production").iterdir()) == []


@pytest.mark.slow
def test_local_node_enforces_policy_without_touching_production(project: Path) -> None:
    write_rules(project)
    first = run(project)
    assert get_materialized_assets(first) == {"released", "counted"}
    assert list(first.asset_value("counted")) == ["days"]
    # Nothing of production is touched, and a function that stores data by itself does not run.
    assert not list((project / "production").iterdir())
    assert "Step sent is running on a development machine, but its function could overwrite" in get_errors(
        first
    )
    assert "names_stay (columns name), from the rule names" in run_comity("why", "released").output

    # As people run one asset in a notebook.
    @dg.asset
    def alone() -> int:
        return 1

    govern(dg.Definitions([alone]), code_root=project)
    assert dg.materialize([alone]).success
    store = Kept(place=str(project / "production"))
    refused = dg.materialize([alone], resources={"io_manager": store}, raise_on_error=False)
    assert "its IO manager (Kept) could overwrite production data" in get_errors(refused)
    folder = dg.FilesystemIOManager(base_dir=str(project / "production"))
    refused = dg.materialize([alone], resources={"io_manager": folder}, raise_on_error=False)
    assert "could overwrite production data" in get_errors(refused)
    assert not (project / "production/alone").exists()

    # An error in the rules is named with its place, and nothing runs under the rules from before.
    write_rules(project, RULES + "forbid(")
    failed_result = run(project)
    assert not get_materialized_assets(failed_result)
    assert f"{project}/comity/policy.cedar:7:7: `(` is never closed" in get_errors(failed_result)

    # The next step uses the changed rules, and starts a node that has crashed.
    write_rules(project, RULES.replace("identifier", "plain"))
    for node in find_local_node_pids(project.parent):
        os.kill(node, signal.SIGKILL)
    assert list(run(project).asset_value("counted")) == ["name"]
    assert "(columns days)" in run_comity("why", "released").output


def with_partners(project: Path) -> dg.Definitions:
    """An institute's project. Its developer does not have the key of the exchange."""
    exchange: dict[str, Any] = {"exchange": "s3://study/x", "exchange_options": {"key": dg.EnvVar("NO_KEY")}}

    @dg.asset(ins={"south": dg.AssetIn(["south.example", "released"])})
    def pooled(south: pd.DataFrame, north: pd.DataFrame) -> pd.DataFrame:
        return pd.concat([south, north])

    @dg.asset
    def own(earlier: pd.DataFrame) -> pd.DataFrame:
        return earlier

    (project / "data").mkdir(exist_ok=True)
    pd.DataFrame({"days": [3]}).to_parquet(project / "data" / "earlier.parquet")
    north = dg.AssetSpec("north", metadata={"comity/asset": "north.example/released"})
    definitions = dg.Definitions(
        [pooled, own, north, dg.AssetSpec("earlier"), *partner_assets(**exchange)],
        sensors=[partner_sensor("pooling", watch=["south.example/released"], target="pooled", **exchange)],
        resources={"io_manager": GovernedFilesIOManager(base=str(project / "data"))},
    )
    return govern(definitions, code_root=project)


def run_with_partners(project: Path) -> dg.ExecuteInProcessResult:
    job = with_partners(project).resolve_implicit_global_asset_job_def()
    return job.execute_in_process(raise_on_error=False)


def write_sample(project: Path, member: str) -> None:
    (project / "comity" / "samples" / member).mkdir(parents=True)
    (project / "comity" / "samples" / member / "released.csv").write_text("days\n7\n")


def test_project_with_partner_assets_loads_without_starting_node(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    defs = with_partners(project)
    dg.Definitions.validate_loadable(defs)
    skipped = defs.resolve_sensor_def("pooling")(dg.build_sensor_context())
    assert "A local node has no partners" in str(skipped)
    assert not (project.parent / "state").exists()
    notebook = {"In": [], "partner_assets": partner_assets}
    monkeypatch.delenv("COMITY_LOCAL")
    assert eval("partner_assets()", notebook) == []  # noqa: S307


@pytest.mark.slow
def test_partner_sample_data_is_readable_only_with_policy(project: Path) -> None:
    write_sample(project, "south.example")
    # Without rules the results lie in their real place, where made-up rows must not get.
    observed_result = run_with_partners(project)
    assert get_materialized_assets(observed_result) == {"own"}
    assert "create a policy (`comity policy template" in get_errors(observed_result)

    write_rules(project)
    partial_result = run_with_partners(project)
    assert get_materialized_assets(partial_result) == {"own"}
    advice = f"put sample rows in {project}/comity/samples/north.example/released.csv"
    assert advice in get_errors(partial_result)
    assert advice in " ".join(run_comity("why", "pooled").output.split())
    write_sample(project, "north.example")
    assert list(run_with_partners(project).asset_value("pooled")["days"]) == [7, 7]
    assert not list((project / "data").glob("pooled*"))


def test_project_with_per_asset_io_manager_loads(project: Path) -> None:
    write_rules(project)
    store = Kept(place=str(project))
    standalone_asset = dg.asset(name="alone", io_manager_def=store)(lambda: [1])
    bound = dg.with_resources([dg.asset(name="bound")(lambda: [1])], {"io_manager": store})
    for assets in ([standalone_asset], bound):
        dg.Definitions.validate_loadable(govern(dg.Definitions(assets), code_root=project))


def test_unapplied_policy_changes_treat_every_asset_as_governed(project: Path) -> None:
    write_rules(project)
    node = find_local_node_for_code(project)
    node.home.mkdir(parents=True)
    (node.home / GOVERNED_FILE).write_text('{"member": "local.test", "patterns": ["local.test/released"]}')
    node.save_active_digest(node.compute_rules_digest())
    before = read_governed_assets(node)
    write_rules(project, RULES + "forbid(")
    after = read_governed_assets(node)
    assert before is not None
    assert after is not None
    assert (before.is_any_enforced(["other"]), after.is_any_enforced(["other"])) == (False, True)


@pytest.mark.slow
def test_concurrent_processes_start_only_one_node(project: Path) -> None:
    write_rules(project)
    names = "from pathlib import Path\nfrom comity.node.client.local_node import find_local_node_for_code\n"
    program = f"{names}find_local_node_for_code(Path({str(project)!r})).start()"
    started = [subprocess.Popen([sys.executable, "-P", "-c", program]) for _ in range(3)]
    assert [process.wait(60) for process in started] == [0, 0, 0]
    assert len(find_local_node_pids(project.parent)) == 1
    assert find_local_node_for_code(project).log_path.read_text().count("node_ready") == 1


@pytest.mark.slow
def test_missing_node_does_not_imply_development_mode(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert isinstance(resolve_project_node(None, project, notebook=False), LocalNode)
    # A variable that its job could not fill.
    monkeypatch.setenv("COMITY_HOME", "")
    assert resolve_project_node(None, project, notebook=False) is None
    monkeypatch.delenv("COMITY_HOME")
    monkeypatch.delenv("COMITY_LOCAL")
    assert resolve_project_node(None, project, notebook=False) is None
    assert isinstance(resolve_project_node(None, project, notebook=True), LocalNode)
    assert "For local development, set COMITY_LOCAL=1" in get_errors(run(project))
    assert not (project.parent / "state").exists()


def test_no_local_node_starts_in_a_launched_container() -> None:
    signs = {"COMITY_LOCAL": "1", "DAGSTER_IS_DEV_CLI": "1"}
    assert is_development(signs)
    assert not is_development({**signs, "DAGSTER_RUN_JOB_NAME": "nightly"}, notebook=True)
    for variable in ("KUBERNETES_SERVICE_HOST", "ECS_CONTAINER_METADATA_URI_V4"):
        assert not is_development({"DAGSTER_IS_DEV_CLI": "1", variable: "set"}, notebook=True)
        assert is_development({"COMITY_LOCAL": "1", variable: "set"})


def test_policy_is_found_in_parent_directory_only_within_repository(project: Path) -> None:
    write_rules(project)
    code = project / "src" / "pipelines"
    code.mkdir(parents=True)
    assert not find_local_node_for_code(code).ruled
    (project / ".git").mkdir()
    assert find_local_node_for_code(code) == LocalNode(project, ruled=True)


@pytest.mark.slow
def test_dagster_dev_starts_local_node_without_setup(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A project as Dagster's own command makes it, with an asset and the one line, on a machine with an empty home."""
    monkeypatch.delenv("COMITY_LOCAL")
    monkeypatch.delenv("DAGSTER_HOME", raising=False)
    monkeypatch.setenv("DAGSTER_DISABLE_TELEMETRY", "1")
    generate_project(str(project / "shop"))
    monkeypatch.chdir(project / "shop")
    write_rules(Path.cwd())
    Path("shop/assets.py").write_text(
        "import dagster as dg\nimport pandas as pd\n\n\n@dg.asset\ndef released() -> pd.DataFrame:\n"
        '    return pd.DataFrame({"name": ["a"], "days": [306]})\n'
    )
    with Path("shop/definitions.py").open("a") as file:
        file.write("\nfrom comity.dagster_bridge import govern\n\ndefs = govern(defs)\n")
    (port,) = find_free_ports(1)
    command = build_lifeline_command(
        sys.executable, "-m", "dagster", "dev", "-h", "127.0.0.1", "-p", str(port)
    )
    child = start_process("dagster dev", command, project / "daemon.log", os.environ)
    try:
        dagster = DagsterDeployment(project, Path(), port, 0, {"daemon": child.process})
        job = dagster.wait_until(lambda: dagster.web.find("__ASSET_JOB"), "the project to load")
        assert not (project.parent / "state").exists(), "definitions start no node"
        run = dagster.web.launch(Launch(job, ("released",)))
        assert dagster.wait_for_run(run, "SUCCESS", "FAILURE").status == "SUCCESS", child.format_log_tail()
        assert "names_stay, from the rule names" in run_comity("why", "released").output
    finally:
        stop_processes([child])


@pytest.mark.slow
def test_proposed_policy_drops_pii_columns_discovered_at_runtime(project: Path) -> None:
    @dg.asset
    def people() -> pd.DataFrame:
        return pd.read_csv(project / "people.csv")

    @dg.asset
    def cleaned(people: pd.DataFrame) -> pd.DataFrame:
        return people.dropna()

    @dg.asset
    def partner_export(cleaned: pd.DataFrame) -> pd.DataFrame:
        return cleaned.assign(WorkPhone2="fetched here")

    @dg.asset
    def received(partner_export: pd.DataFrame, cleaned: pd.DataFrame) -> pd.DataFrame:
        seen.append((list(cleaned), list(partner_export)))
        return partner_export

    seen: list[tuple[list[str], list[str]]] = []
    definitions = dg.Definitions([people, cleaned, partner_export, received])
    tables = msgspec.json.decode(msgspec.json.encode(discover_tables(definitions)), type=list[ProjectAsset])
    write_missing_policy_files(project / "comity", generate_policy_files(tables, ())[0])
    job = govern(definitions, code_root=project).resolve_implicit_global_asset_job_def()
    for header, kept_columns in (
        (["Email", "contact_email", "Date of Birth", "days"], ["days"]),
        (["email", "emails_sent", "ward", "days"], ["emails_sent", "ward", "days"]),
    ):
        (project / "people.csv").write_text(",".join(header) + "\na,b,c,1\n")
        assert job.execute_in_process().success
        assert seen.pop() == (header, kept_columns)
    # A record names the withheld columns that an input has, or whose class the permit withholds.
    assert '"columns_withheld": ["email", "WorkPhone2"]' in json.dumps(
        run_comity("lineage", "show", "partner_export", "--json").json
    )

    script = "import comity\nwith comity.step(outputs=[comity.Asset('monthly_export')]) as step: ...\n"
    (project / "monthly.py").write_text(script)
    shutil.rmtree(project / "comity")
    assert (
        "monthly_export aren't known until it runs"
        in run_comity("policy", "template", "comity", "--scripts", ".", "--open").output
    )
    with step(outputs=["monthly_export"], code_root=project) as monthly:
        monthly.write("monthly_export", pd.read_csv(project / "people.csv"))
    assert monthly.versions[0].columns_withheld == ("email",)
