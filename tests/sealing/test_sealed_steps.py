"""Sealed assets in every kind of step: ciphertext on each disk, and plaintext only under a permit."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

import comity
import command_line
from agents import Holder, agent
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.os_utils.memory_folder import MEMORY_VARIABLE
from comity.protocol.exchange.sealing import MAGIC
from comity.steps.storage.files import sealing_in_place
from dagster_runs import failure
from scripted import copy, files, make
from sealed_study import CLEAR, EACH_VERSION, MARKER, RELEASED, SEALED, in_clear, sealed_study, table
from studies import INSTITUTE, NORTH, eventually, on, studies

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

AUTOMATION = "automation/dagster"
SMALL = "".join(
    on(asset, '@mode("restrict") @reason("small") @obliges("min_group_rows(column=name, rows=2)")')
    for asset in ("drafts/groups", "groups")
)


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    with studies() as running:
        yield running


def test_a_script_and_a_partner_read_ciphertext_only_under_a_permit(here):
    study = sealed_study(here, rules=SMALL)
    north, institute, ours = study.north, study.institute, study.of(study.north)
    make("patients", table(), **ours)
    copy("patients", "released", **ours)
    assert copy("patients", "drafts/groups", **ours).versions[0].rows_withheld == 3
    copied = study.shared / f"{RELEASED}.parquet"
    assert copied.read_bytes().startswith(MAGIC)
    assert in_clear(here.place) == []

    with (
        pytest.raises(comity.ReadRefused, match="available only to a governed step"),
        comity.step(inputs=[RELEASED], **study.of(institute)) as step,
    ):
        step.read(RELEASED)
    assert study.holders() == {(f"{NORTH}/{AUTOMATION}", "write", 1)}
    assert copy(RELEASED, "groups", **study.of(institute)).versions[0].rows_withheld == 3
    assert in_clear(here.place) == []
    assert study.pool().equals(table())
    assert (f"{INSTITUTE}/{AUTOMATION}", "permit", 1) in study.holders()
    assert f"{INSTITUTE}/{AUTOMATION} was given the keys for 1 version under a permit" in north.says(
        "uses", "released"
    )

    whole, other = copied.read_bytes(), (north.home / "data/patients.parquet").read_bytes()
    changed = whole[:-100] + bytes([whole[-100] ^ 1]) + whole[-99:]
    for broken in (
        whole[:-1],
        whole[:20],
        whole[:-200] + whole[-40:],
        changed,
        other,
        other[:-40] + whole[-40:],
    ):
        copied.write_bytes(broken)
        with pytest.raises(comity.ReadRefused):
            study.pool()

    with (
        pytest.raises(comity.StepRefused, match="would write it unencrypted"),
        comity.step(outputs=["patients"], home=north.home, store=here.place / "own.duckdb"),
    ):
        pytest.fail("the work has begun")
    with pytest.raises(comity.StepRefused, match="until the sealing secret has been backed up"):
        make("patients", table(), **study.of(institute))


TOLD = dg.DagsterType(lambda _, value: dg.TypeCheck(success=True, description=value.to_csv()), name="Told")


@pytest.mark.quick
def test_dagster_seals_graphs_and_checks_and_gives_nothing_without_the_line(here):
    study, seen = sealed_study(here), []

    def assets():
        @dg.asset
        def patients(context) -> pd.DataFrame:
            context.add_output_metadata({"preview": MARKER})
            return table()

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

        @dg.asset(key=["drafts", "own"], metadata={"comity/data": str(here.place / "own.csv")})
        def own():
            return table().to_csv(here.place / "own.csv")

        @dg.asset(key=["drafts", "typed"], dagster_type=TOLD)
        def typed():
            return table()

        return [patients, released, has_rows, text, own, typed]

    base, listed = study.north.home / "data", assets()
    manager = GovernedFilesIOManager(base=str(base), home=str(study.north.home))
    defs = dg.Definitions(
        listed[:2] + listed[3:], asset_checks=listed[2:3], resources={"io_manager": manager}
    )
    govern(defs, home=study.north.home, purpose="study", code_root=Path(__file__).parent)

    def run(selection, given=listed, manager=manager):
        resources = {"io_manager": manager}
        return dg.materialize(given, selection=selection, resources=resources, raise_on_error=False)

    made = run("+released")
    assert (made.success, MARKER in str(made.all_events), seen) == (True, False, [MARKER])
    assert any(".intermediate" in name for name in files(base))
    assert (f"{NORTH}/node/n1", "check", 1) in study.holders()
    assert "only tables can be sealed" in str(failure(run("drafts/text"), "drafts__text"))
    assert "would write it unencrypted" in str(failure(run("drafts/own"), "drafts__own"))
    assert MARKER not in str((checked := run("drafts/typed")).all_events)
    assert "is sealed, but the type check for" in str(failure(checked, "drafts__typed"))
    assert study.north.comity("key", "seal", base)["problems"] == []
    (base / ".intermediate/older").write_bytes(b"a pickle")
    assert "unencrypted intermediate op outputs" in study.north.says("key", "seal", base, status=1)
    pickles = dg.FilesystemIOManager(base_dir=str(here.place / "pickles"))
    assert "would write it unencrypted" in str(failure(run("patients", manager=pickles), "patients"))
    assert in_clear(here.place) == []

    assert "the keys for sealed assets" in str(failure(run("released", assets()), "released.names"))
    with pytest.raises(dg.Failure, match="available only to a governed step"):
        defs.load_asset_value("patients")


def test_a_command_and_an_agent_have_plaintext_only_in_memory(here, tmp_path, monkeypatch):
    study = sealed_study(here)
    north = study.north
    make("patients", table(), **study.of(north, format="csv"))
    monkeypatch.chdir(here.place)
    Path("step.toml").write_text(
        f'step = "copy"\n[inputs.a]\nasset = "patients"\nfile = "{north.home}/data/patients.csv"\n'
        f'[outputs.b]\nasset = "released"\nfile = "{north.home}/data/released.csv"\nformat = "csv"\n'
    )
    script = 'cp "$COMITY_INPUT_A" "$COMITY_OUTPUT_B"; echo "$COMITY_INPUT_A" "$COMITY_OUTPUT_B" >seen'
    command_line.comity(
        "exec", "--intent", "step.toml", "--home", north.home, "--", "sh", "-c", script, status=0
    )
    assert all(Path(each).is_relative_to(tmp_path) for each in Path("seen").read_text().split())
    assert files(tmp_path) == {}

    one = agent(north)
    assert one.rows("SELECT name FROM released WHERE days = 1") == [(MARKER,)]
    assert one.call("make", asset="drafts/names", sql="SELECT name FROM released")["version"]
    assert one.rows('SELECT min(name) FROM "drafts/names"') == [(MARKER,)]
    assert (f"{NORTH}/{one.name}", "permit", 1) in study.holders()
    assert in_clear(tmp_path)
    assert in_clear(here.place) == []
    north.stop()
    assert files(tmp_path) == {}


@pytest.mark.quick
def test_an_officer_sees_a_sealed_result_and_only_then_a_partner_gets_it(here):
    study = sealed_study(here, SEALED + EACH_VERSION)
    north, store = study.north, study.of(study.north)["store"]
    officer = Holder.new(north, "person").issue(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    own = ("--key", officer.key, "--credential", officer.credential)
    # The second result has the same plaintext, and outlives the first.
    first, _ = study.release(), study.release()
    north.comity("verification", "publish", first, "--failed")
    assert MARKER in north.says("release", "show", "released", *own)
    assert (f"{NORTH}/{officer.name}", "look", 1) in study.holders()
    approval = north.comity("release", "approve", "released", *own, "--yes")
    assert store.copy_approved(north.bridge) == (["released"], [])
    assert in_clear(here.place) == []
    assert study.pool().equals(table())
    north.comity("release", "withdraw", *map(str, _records(approval)), *own)
    with pytest.raises(comity.ReadRefused, match="requires approval"):
        study.pool()


def _records(answer):
    return [answer["record"]] if "record" in answer else answer["records"]


def test_versions_are_sealed_in_place_survive_a_restore_and_leave_comity(here, monkeypatch):
    study = sealed_study(here, CLEAR)
    north, own = study.north, study.north.home.parent / "own"
    ours = {"home": north.home, "store": comity.Files(own, exchange=study.shared, publish=["released"])}
    for number in (1, 2):
        make("released", table(number), **ours)
    make("summary", table().drop(columns="name"), **ours)
    before = files(own)
    assert north.comity("key", "seal", own)["changed"] == 0
    here.change("study", [north, study.institute], SEALED)
    copy_now = comity.node.client.ReleaseRequest(
        north.version("released")["actuation"], INSTITUTE, copying=True
    )
    assert [each.code for each in north.bridge.check_release(copy_now).causes] == ["copy_not_sealed"]

    with monkeypatch.context() as killed, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        killed.setattr(
            sealing_in_place.os.path, "samestat", lambda *_: (_ for _ in ()).throw(KeyboardInterrupt)
        )
        sealing_in_place.InPlaceSealer(north.reader(), NORTH, bytes(32)).seal(str(own), lambda *_: None)
    assert files(own) == before
    assert [north.comity("key", "seal", each)["changed"] for each in (own, study.shared, own)] == [2, 1, 0]
    assert in_clear(here.place) == []
    assert study.pool().equals(table(2))
    assert "could read it without a permit" in north.says("key", "unseal", study.shared, status=1)

    # A cut file holds up no other, and a file that is not the recorded version stays as it is.
    for wrong, problem in (
        (MAGIC, "truncated or modified"),
        (b"other", "does not match the recorded version"),
    ):
        other = here.place / problem.replace(" ", "_")
        north.comity("key", "unseal", shutil.copytree(own, other))
        (other / "released.parquet").write_bytes(wrong)
        answer = north.comity("key", "seal", other, status=1)
        assert (answer["changed"], problem in answer["problems"][0]) == (1, True)
        shutil.rmtree(other)

    north.comity("node", "backup", "--force", "--new-secret", study.backup)
    make("released", table(3), **ours)
    assert study.pool().equals(table(3))
    north.stop()
    key = (north.home / "keys/organization.pem").replace(here.place / "organization.pem")
    shutil.rmtree(north.home)
    command_line.comity("node", "restore", study.backup, north.home, "--organization-key", key, status=0)
    here.start(north)
    here.until_all(north, "study")
    eventually(lambda: north.version("released")["generation"] == 3)
    assert study.pool().equals(table(3))

    for secret in (north.home / "keys").glob("sealing-*"):
        secret.unlink()
    assert "Extract keys/sealing-" in north.says("node", "backup", "--force", study.backup, status=2)
    with pytest.raises(comity.StepRefused, match="missing or corrupted"):
        make("released", table(4), **ours)

    north.stop()
    shutil.rmtree(north.home)
    assert command_line.comity("key", "unseal", own, "--backup", study.backup, "--json").json["changed"] == 3
    assert pd.read_parquet(own / "released.parquet").equals(table(3))
    assert {data for name, data in before.items() if not name.endswith(".comity")} < set(files(own).values())


def test_only_sealing_needs_a_new_cryptography(here, monkeypatch):
    study = sealed_study(here)
    monkeypatch.setitem(sys.modules, "cryptography.cobblestone", None)
    make("summary", table(), **study.of(study.north))
    with (
        pytest.raises(comity.StepRefused, match="cryptography>=50"),
        comity.step(outputs=["released"], **study.of(study.north)),
    ):
        pytest.fail("the work has begun")


def test_what_a_killed_step_has_staged_replaces_no_version_with_equal_plaintext(here):
    study = sealed_study(here)
    ours, staged = study.of(study.north), study.north.home / "data/.next"
    make("patients", table(), **ours)
    with pytest.raises(KeyboardInterrupt), comity.step(outputs=["patients"], **ours) as step:  # noqa: PT012
        step.write("patients", table())
        left = files(staged)
        raise KeyboardInterrupt
    for name, data in left.items():
        Path(name).write_bytes(data)
    with pytest.raises(KeyboardInterrupt), comity.step(outputs=["patients"], **ours) as step:  # noqa: PT012
        step.write("patients", table(2))
        raise KeyboardInterrupt
    assert copy("patients", "summary", **ours).versions
    assert not left.keys() & files(staged).keys()
