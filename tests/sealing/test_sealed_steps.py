"""Tests that in every kind of step, sealed assets stay encrypted on disk and are decrypted only under a permit."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

import comity
import command_line
from agents import CredentialHolder, create_agent
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from comity.protocol.exchange.sealing import MAGIC
from comity.steps.storage.files import sealing_in_place
from dagster_runs import get_step_failure
from script_clinic import read_all_files, run_copy_step, run_source_step
from sealed_study import (
    EACH_VERSION,
    MARKER,
    RELEASED,
    SEALED_POLICY,
    UNSEALED_POLICY,
    build_marked_table,
    create_sealed_study,
    find_unencrypted_files,
)
from study_coalitions import INSTITUTE, NORTH, build_asset_rule, run_study_harness, wait_until_truthy

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

AUTOMATION = "automation/dagster"
SMALL = "".join(
    build_asset_rule(
        asset, '@mode("restrict") @reason("small") @obliges("min_group_rows(column=name, rows=2)")'
    )
    for asset in ("drafts/groups", "groups")
)


@pytest.fixture
def study_harness(tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    with run_study_harness() as harness:
        yield harness


def test_script_and_partner_read_sealed_asset_only_under_permit(study_harness):
    study = create_sealed_study(study_harness, rules=SMALL)
    north = study.north
    institute = study.institute
    north_options = study.build_step_options(study.north)
    run_source_step("patients", build_marked_table(), **north_options)
    run_copy_step("patients", "released", **north_options)
    assert run_copy_step("patients", "drafts/groups", **north_options).versions[0].rows_withheld == 3
    copied = study.shared / f"{RELEASED}.parquet"
    assert copied.read_bytes().startswith(MAGIC)
    assert find_unencrypted_files(study_harness.directory) == []

    with (
        pytest.raises(comity.ReadRefused, match="available only to a governed step"),
        comity.step(inputs=[RELEASED], **study.build_step_options(institute)) as step,
    ):
        step.read(RELEASED)
    assert study.list_key_holders() == {(f"{NORTH}/{AUTOMATION}", "write", 1)}
    with pytest.raises(comity.StepRefused, match="until the sealing secret has been backed up"):
        run_source_step("patients", build_marked_table(), **study.build_step_options(institute))
    institute.comity("node", "backup", study_harness.directory / "institute.backup")
    assert (
        run_copy_step(RELEASED, "groups", **study.build_step_options(institute)).versions[0].rows_withheld
        == 3
    )
    assert find_unencrypted_files(study_harness.directory) == []
    assert study.read_as_institute().equals(build_marked_table())
    assert (f"{INSTITUTE}/{AUTOMATION}", "permit", 1) in study.list_key_holders()
    assert (
        f"{INSTITUTE}/{AUTOMATION} was given the keys for 1 version under a permit"
        in north.run_for_output("uses", "released")
    )

    sealed_data = copied.read_bytes()
    other = (north.home / "data/patients.parquet").read_bytes()
    changed = sealed_data[:-100] + bytes([sealed_data[-100] ^ 1]) + sealed_data[-99:]
    for damaged_data in (
        sealed_data[:-1],
        sealed_data[:20],
        sealed_data[:-200] + sealed_data[-40:],
        changed,
        other,
        other[:-40] + sealed_data[-40:],
    ):
        copied.write_bytes(damaged_data)
        with pytest.raises(comity.ReadRefused):
            study.read_as_institute()

    with (
        pytest.raises(comity.StepRefused, match="would write it unencrypted"),
        comity.step(outputs=["patients"], home=north.home, store=study_harness.directory / "own.duckdb"),
    ):
        pytest.fail("the work has begun")


REPORTING_TYPE = dg.DagsterType(
    lambda _, value: dg.TypeCheck(success=True, description=value.to_csv()), name="Told"
)


@pytest.mark.quick
def test_dagster_seals_graphs_and_checks_and_denies_ungoverned_reads(study_harness):
    study = create_sealed_study(study_harness)
    seen = []

    def build_assets():
        @dg.asset
        def patients(context) -> pd.DataFrame:
            context.add_output_metadata({"preview": MARKER})
            return build_marked_table()

        @dg.op
        def names(patients: pd.DataFrame) -> list[str]:
            return list(patients["name"])

        @dg.op
        def rows(values: list[str]) -> pd.DataFrame:
            return pd.DataFrame({"name": values})

        @dg.graph_asset
        def released(patients: pd.DataFrame) -> pd.DataFrame:
            return rows(names(patients))

        @dg.asset_check(asset=released)
        def has_rows(released: pd.DataFrame) -> dg.AssetCheckResult:
            seen.append(released["name"][0])
            return dg.AssetCheckResult(passed=True, metadata={"sample": MARKER})

        @dg.asset(key=["drafts", "text"])
        def text() -> object:
            return MARKER

        @dg.asset(key=["drafts", "own"], metadata={"comity/data": str(study_harness.directory / "own.csv")})
        def own():
            return build_marked_table().to_csv(study_harness.directory / "own.csv")

        @dg.asset(key=["drafts", "typed"], dagster_type=REPORTING_TYPE)
        def typed():
            return build_marked_table()

        return [patients, released, has_rows, text, own, typed]

    base = study.north.home / "data"
    listed = build_assets()
    manager = GovernedFilesIOManager(base=str(base), home=str(study.north.home))
    defs = dg.Definitions(
        listed[:2] + listed[3:], asset_checks=listed[2:3], resources={"io_manager": manager}
    )
    govern(defs, home=study.north.home, purpose="study", code_root=Path(__file__).parent)

    def run(selection, assets=listed, manager=manager):
        resources = {"io_manager": manager}
        return dg.materialize(assets, selection=selection, resources=resources, raise_on_error=False)

    result = run("+released")
    assert (result.success, MARKER in str(result.all_events), seen) == (True, False, [MARKER])
    assert any(".intermediate" in name for name in read_all_files(base))
    assert (f"{NORTH}/node/n1", "check", 1) in study.list_key_holders()
    assert "only tables can be sealed" in str(get_step_failure(run("drafts/text"), "drafts__text"))
    assert "would write it unencrypted" in str(get_step_failure(run("drafts/own"), "drafts__own"))
    assert MARKER not in str((checked := run("drafts/typed")).all_events)
    assert "is sealed, but the type check for" in str(get_step_failure(checked, "drafts__typed"))
    assert study.north.comity("key", "seal", base)["problems"] == []
    (base / ".intermediate/older").write_bytes(b"a pickle")
    assert "unencrypted intermediate op outputs" in study.north.run_for_output("key", "seal", base, status=1)
    pickles = dg.FilesystemIOManager(base_dir=str(study_harness.directory / "pickles"))
    assert "would write it unencrypted" in str(get_step_failure(run("patients", manager=pickles), "patients"))
    assert find_unencrypted_files(study_harness.directory) == []

    assert "the keys for sealed assets" in str(
        get_step_failure(run("released", build_assets()), "released.names")
    )
    with pytest.raises(dg.Failure, match="available only to a governed step"):
        defs.load_asset_value("patients")


def test_command_and_agent_get_plaintext_only_in_memory(study_harness, tmp_path, monkeypatch):
    study = create_sealed_study(study_harness)
    north = study.north
    run_source_step("patients", build_marked_table(), **study.build_step_options(north, format="csv"))
    monkeypatch.chdir(study_harness.directory)
    Path("step.toml").write_text(
        f'step = "copy"\n[inputs.a]\nasset = "patients"\nfile = "{north.home}/data/patients.csv"\n'
        f'[outputs.b]\nasset = "released"\nfile = "{north.home}/data/released.csv"\nformat = "csv"\n'
    )
    script = 'cp "$COMITY_INPUT_A" "$COMITY_OUTPUT_B"; echo "$COMITY_INPUT_A" "$COMITY_OUTPUT_B" >seen'
    command_line.run_comity(
        "exec", "--intent", "step.toml", "--home", north.home, "--", "sh", "-c", script, status=0
    )
    assert all(Path(path).is_relative_to(tmp_path) for path in Path("seen").read_text().split())
    assert read_all_files(tmp_path) == {}

    agent = create_agent(north)
    assert agent.query_rows("SELECT name FROM released WHERE days = 1") == [(MARKER,)]
    assert agent.call_tool("make", asset="drafts/names", sql="SELECT name FROM released")["version"]
    assert agent.query_rows('SELECT min(name) FROM "drafts/names"') == [(MARKER,)]
    assert (f"{NORTH}/{agent.name}", "permit", 1) in study.list_key_holders()
    assert find_unencrypted_files(tmp_path)
    assert find_unencrypted_files(study_harness.directory) == []
    north.stop()
    assert read_all_files(tmp_path) == {}


@pytest.mark.quick
def test_officer_previews_and_approves_sealed_result_before_partner_reads(study_harness):
    study = create_sealed_study(study_harness, SEALED_POLICY + EACH_VERSION)
    north = study.north
    store = study.build_step_options(study.north)["store"]
    officer = CredentialHolder.create(north, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    key_options = ("--key", officer.key, "--credential", officer.credential)
    # The second result has the same plaintext, and outlives the first.
    first = study.release()
    _ = study.release()
    north.comity("verification", "publish", first, "--failed")
    assert MARKER in north.run_for_output("release", "show", "released", *key_options)
    assert (f"{NORTH}/{officer.name}", "look", 1) in study.list_key_holders()
    approval = north.comity("release", "approve", "released", *key_options, "--yes")
    assert store.copy_approved(north.bridge) == (["released"], [])
    assert find_unencrypted_files(study_harness.directory) == []
    assert study.read_as_institute().equals(build_marked_table())
    north.comity("release", "withdraw", *map(str, _get_records(approval)), *key_options)
    with pytest.raises(comity.ReadRefused, match="requires approval"):
        study.read_as_institute()


def _get_records(response):
    return [response["record"]] if "record" in response else response["records"]


def test_versions_can_be_sealed_in_place_restored_and_unsealed(study_harness, monkeypatch):
    study = create_sealed_study(study_harness, UNSEALED_POLICY)
    north = study.north
    own_dir = study.north.home.parent / "own"
    north_options = {
        "home": north.home,
        "store": comity.Files(own_dir, exchange=study.shared, publish=["released"]),
    }
    for number in (1, 2):
        run_source_step("released", build_marked_table(number), **north_options)
    run_source_step("summary", build_marked_table().drop(columns="name"), **north_options)
    before = read_all_files(own_dir)
    assert north.comity("key", "seal", own_dir)["changed"] == 0
    study_harness.change_policy("study", [north, study.institute], SEALED_POLICY)
    copy_now = comity.node.client.ReleaseRequest(
        north.get_latest_version("released")["actuation"], INSTITUTE, copying=True
    )
    assert [cause.code for cause in north.bridge.check_release(copy_now).causes] == ["copy_not_sealed"]

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(
            sealing_in_place.os.path, "samestat", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt)
        )
        sealing_in_place.InPlaceSealer(north.reader(), NORTH, bytes(32)).seal(str(own_dir), lambda *_: None)
    assert read_all_files(own_dir) == before
    assert [
        north.comity("key", "seal", directory)["changed"] for directory in (own_dir, study.shared, own_dir)
    ] == [2, 1, 0]
    assert find_unencrypted_files(study_harness.directory) == []
    assert study.read_as_institute().equals(build_marked_table(2))
    assert "could read it without a permit" in north.run_for_output("key", "unseal", study.shared, status=1)

    # A cut file holds up no other, and a file that is not the recorded version stays as it is.
    for invalid_content, problem in (
        (MAGIC, "truncated or modified"),
        (b"other", "does not match the recorded version"),
    ):
        other = study_harness.directory / problem.replace(" ", "_")
        north.comity("key", "unseal", shutil.copytree(own_dir, other))
        (other / "released.parquet").write_bytes(invalid_content)
        result = north.comity("key", "seal", other, status=1)
        assert (result["changed"], problem in result["problems"][0]) == (1, True)
        shutil.rmtree(other)

    north.comity("node", "backup", "--force", "--new-secret", study.backup)
    run_source_step("released", build_marked_table(3), **north_options)
    assert study.read_as_institute().equals(build_marked_table(3))
    north.stop()
    key = (north.home / "keys/organization.pem").replace(study_harness.directory / "organization.pem")
    shutil.rmtree(north.home)
    command_line.run_comity("node", "restore", study.backup, north.home, "--organization-key", key, status=0)
    study_harness.start(north)
    study_harness.wait_until_connected(north, "study")
    wait_until_truthy(lambda: north.get_latest_version("released")["generation"] == 3)
    assert study.read_as_institute().equals(build_marked_table(3))

    for secret in (north.home / "keys").glob("sealing-*"):
        secret.unlink()
    assert "Extract keys/sealing-" in north.run_for_output(
        "node", "backup", "--force", study.backup, status=2
    )
    with pytest.raises(comity.StepRefused, match="missing or corrupted"):
        run_source_step("released", build_marked_table(4), **north_options)

    north.stop()
    shutil.rmtree(north.home)
    assert (
        command_line.run_comity("key", "unseal", own_dir, "--backup", study.backup, "--json").json["changed"]
        == 3
    )
    assert pd.read_parquet(own_dir / "released.parquet").equals(build_marked_table(3))
    assert {data for name, data in before.items() if not name.endswith(".comity")} < set(
        read_all_files(own_dir).values()
    )


def test_only_sealing_requires_recent_cryptography_package(study_harness, monkeypatch):
    study = create_sealed_study(study_harness)
    monkeypatch.setitem(sys.modules, "cryptography.cobblestone", None)
    run_source_step("summary", build_marked_table(), **study.build_step_options(study.north))
    with (
        pytest.raises(comity.StepRefused, match="cryptography>=50"),
        comity.step(outputs=["released"], **study.build_step_options(study.north)),
    ):
        pytest.fail("the work has begun")


def test_staged_file_of_killed_step_does_not_replace_identical_version(study_harness):
    study = create_sealed_study(study_harness)
    north_options = study.build_step_options(study.north)
    staged = study.north.home / "data/.next"
    run_source_step("patients", build_marked_table(), **north_options)
    with pytest.raises(KeyboardInterrupt), comity.step(outputs=["patients"], **north_options) as step:  # noqa: PT012
        step.write("patients", build_marked_table())
        left = read_all_files(staged)
        raise KeyboardInterrupt
    for name, data in left.items():
        Path(name).write_bytes(data)
    with pytest.raises(KeyboardInterrupt), comity.step(outputs=["patients"], **north_options) as step:  # noqa: PT012
        step.write("patients", build_marked_table(2))
        raise KeyboardInterrupt
    assert run_copy_step("patients", "summary", **north_options).versions
    assert not left.keys() & read_all_files(staged).keys()
