"""Tests that salted digests prevent confirming a guess about a version that is sealed or awaits approval."""

from __future__ import annotations

import hashlib
import pickle
import shutil
from pathlib import Path

import dagster as dg
import numpy as np
import pandas as pd
import pytest

import comity
import command_line
from agents import CredentialHolder, create_agent
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from comity.node.client import (
    DiscardRequest,
    MaterializationRequest,
    NodeError,
    ReadRequest,
    ReleaseRequest,
    StartRequest,
)
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.exchange.sealing import MAGIC, SEALED_FOOTER
from comity.protocol.exchange.sidecar import read_sidecar_salt
from comity.protocol.serialization.body_decoding import decode_body
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.exchange.bucket import BucketExchange
from dagster_runs import get_step_failure
from s3_server import create_bucket, run_s3_server
from script_clinic import read_all_files, run_copy_step, run_source_step
from sealed_study import (
    EACH_VERSION,
    RELEASED,
    SEALED_POLICY,
    UNSEALED_POLICY,
    build_marked_table,
    create_sealed_study,
)
from study_coalitions import (
    STUDY_POLICY,
    build_asset_rule,
    run_study_harness,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

WAITS = UNSEALED_POLICY + EACH_VERSION


@pytest.fixture
def study_harness(tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    with run_study_harness() as harness:
        yield harness


def find_files_containing(secret: bytes, *folders: Path) -> list[str]:
    """The files that have the beginning of some bytes in their content or name, also in hex."""
    encodings = secret[:8], secret[:8].hex().encode()
    return [
        name
        for folder in folders
        for name, data in read_all_files(folder).items()
        if any(encoding in data + name.encode() for encoding in encodings)
    ]


def find_files_with_digest(guess: bytes, *folders: Path) -> list[str]:
    return find_files_containing(hashlib.sha256(guess).digest(), *folders)


def create_officer(member):
    """Runs `comity release` as a new officer."""
    holder = CredentialHolder.create(member, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    return lambda *arguments: member.run_for_output(
        "release", *arguments, "--key", holder.key, "--credential", holder.credential
    )


def list_materializations(member, coalition="study"):
    bodies = map(decode_body, member.list_records(coalition, "actuation"))
    return [
        (body.asset.partition("/")[2], body) for body in bodies if isinstance(body, MaterializationRecord)
    ]


def wait_for_version(study, version: str) -> None:
    """Wait until the institute has the record of a version."""
    wait_until_truthy(
        lambda: version in {record.id.hex() for record in study.institute.list_records("study", "actuation")}
    )


def run_until_killed(monkeypatch, method: str, work, should_kill=lambda *_: True) -> None:
    """End some work at a call of the store, as a kill would."""
    original = getattr(AssetFolder, method)

    def interrupt(self, *args, **kwargs):
        if should_kill(*args):
            raise KeyboardInterrupt
        return original(self, *args, **kwargs)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(AssetFolder, method, interrupt)
        work()


@pytest.mark.parametrize("file_format", ["parquet", "csv"])
def test_partner_cannot_confirm_guess_about_pending_or_declined_result(study_harness, file_format):
    study = create_sealed_study(study_harness, WAITS)
    north = study.north
    institute = study.institute
    officer = create_officer(study.north)
    store = study.build_step_options(north, format=file_format)["store"]
    own_path = north.home / f"data/released.{file_format}"

    def read_as_partner():
        with comity.step(inputs=[RELEASED], **study.build_step_options(institute)) as step:
            return int(step.read(RELEASED)["days"][0])

    versions = []
    guesses = []
    salts = []
    for number in (1207, 35, 35):
        versions.append(study.release(number, format=file_format, versions=0))
        guesses.append(own_path.read_bytes())
        salts.append(read_sidecar_salt(Path(f"{own_path}.comity").read_bytes()))
    officer("decline", "released", "--version", versions[0], "--reason", "too detailed")
    assert "not salted" not in (output := officer("show", versions[1]))
    assert "totals" not in output
    causes = north.bridge.check_release(ReleaseRequest(versions[2], institute.name)).causes
    assert "approval from an officer" in causes[0].message
    assert "Showing 3 of 3 rows" in output
    institute.step("pooled", RELEASED)
    wait_for_version(study, versions[2])
    north.comity("audit", "--out", study_harness.directory / "report")
    for kind in ("in-toto", "prov", "dsse"):
        north.comity(
            "lineage",
            "export",
            "released",
            "--out",
            study_harness.directory / kind,
            "--format",
            kind,
            status=None,
        )
    digest = north.get_latest_version("released")["digest"]
    assert digest not in (study_harness.directory / "prov").read_text(), "it is not the SHA-256 of a file"
    assert guesses[1] == guesses[2]
    assert len({body.content.digest for _, body in list_materializations(north)}) == len(set(salts)) == 3
    assert [
        name for guess in guesses for name in find_files_with_digest(guess, study_harness.directory)
    ] == []
    assert {
        Path(name).relative_to(north.home).parts[0]
        for salt in salts
        for name in find_files_containing(salt, study_harness.directory)
    } == {"data"}

    # Only `.results` still has the version in the middle.
    officer("approve", "released", "--version", versions[1])
    assert store.copy_approved(north.bridge) == (["released"], [])
    wait_until_truthy(institute.bridge.list_partner_assets)
    assert read_as_partner() == 35
    copied = study.shared / f"{RELEASED}.{file_format}"
    assert copied.read_bytes() == guesses[1]
    assert [bool(find_files_containing(salt, study.shared, institute.home)) for salt in salts] == [
        False,
        True,
        False,
    ]
    assert find_files_containing(salts[0], north.home) == [], "a result that is deleted leaves no salt"

    verify_command = ("verification", "publish", versions[1], "--file")
    assert institute.comity(*verify_command, copied)["outcome"] == "passed"
    assert north.comity(*verify_command, own_path, status=1)["outcome"] == "differs"
    assert "no salt was found in" in north.run_for_output(
        *verify_command, shutil.copy(copied, study_harness.directory / "alone"), status=2
    )
    copied.write_bytes(guesses[0])
    with pytest.raises(comity.ReadRefused, match="does not match the version that"):
        read_as_partner()


def test_salt_survives_kills_rollback_and_in_place_sealing(study_harness, monkeypatch):
    study = create_sealed_study(study_harness, WAITS)
    north = study.north
    north_options = study.build_step_options(study.north)
    officer = create_officer(study.north)
    own_dir = north.home / "data"
    copied = study.shared / f"{RELEASED}.parquet"

    def read_asset(asset="released"):
        with comity.step(inputs=[asset], **north_options) as step:
            return step.read(asset)

    def deliver():
        officer("approve", "released", "--yes")
        assert north_options["store"].copy_approved(north.bridge) == (["released"], [])

    large = pd.DataFrame({"days": np.random.default_rng(1).random(2_500_000)})
    run_source_step("drafts/large", large, **north_options)
    assert north.get_latest_version("drafts/large")["salted"]
    assert len(read_asset("drafts/large")) == len(large)
    shutil.rmtree(own_dir / "drafts")

    run_until_killed(monkeypatch, "commit_version", lambda: study.release(1))
    assert read_asset().equals(build_marked_table(1))
    assert not list(own_dir.glob(".next/*.salt"))
    first = north.get_latest_version("released")["actuation"]
    failed_version = study.release(2)
    north.comity("verification", "publish", failed_version, "--failed")
    wait_until_truthy(lambda: north.get_latest_version("released")["actuation"] == first)
    assert read_asset().equals(build_marked_table(1))

    study.release(3)
    deliver()
    assert study.read_as_institute().equals(build_marked_table(3))
    study.release(4)
    run_until_killed(monkeypatch, "write", deliver, lambda path, *_: path == Path(f"{copied}.comity"))
    assert study.read_as_institute().equals(build_marked_table(4))
    assert north_options["store"].copy_approved(north.bridge) == (["released"], [])

    before = read_all_files(own_dir)
    salts = {read_sidecar_salt(data) for name, data in before.items() if name.endswith(".comity")}
    study_harness.change_policy("study", [north, study.institute], SEALED_POLICY + EACH_VERSION)
    for directory in (own_dir, study.shared):
        assert north.comity("key", "seal", directory)["problems"] == []
    assert [name for salt in salts for name in find_files_containing(salt, own_dir, study.shared)] == []
    assert find_files_with_digest(before[str(own_dir / "released.parquet")], own_dir, study.shared) == []
    assert run_copy_step("released", "summary", **north_options).versions
    north.comity("key", "unseal", own_dir)
    assert before.items() <= read_all_files(own_dir).items()
    assert read_asset().equals(build_marked_table(4))


def test_bucket_sidecar_includes_salt_only_for_unsealed_data(study_harness):
    study = create_sealed_study(study_harness, WAITS)
    officer = create_officer(study.north)
    with run_s3_server() as options:
        exchange = BucketExchange(create_bucket(options, "salted").address, options)
        shared = {"exchange": exchange.address, "exchange_options": options}
        for number, policy in enumerate((None, SEALED_POLICY + EACH_VERSION)):
            if policy:
                study_harness.change_policy("study", [study.north, study.institute], policy)
            study.release(number, **shared)
            officer("approve", "released", "--yes")
            study.build_step_options(study.north, **shared)["store"].copy_approved(study.north.bridge)
            assert bool(read_sidecar_salt(exchange.read_sidecar(f"{RELEASED}.parquet"))) == (not policy)
            institute_options = study.build_step_options(study.institute, **shared)
            with comity.step(inputs=[RELEASED], outputs=["pooled"], **institute_options) as step:
                assert step.read(RELEASED).equals(build_marked_table(number))
                step.write("pooled", build_marked_table())


def test_no_write_path_leaks_unsalted_digest_of_sealed_data(study_harness, tmp_path, monkeypatch):
    listed = build_asset_rule(
        "summary", '@mode("restrict") @reason("no") @obliges("without_listed(column=name, list=drafts/no)")'
    )
    study = create_sealed_study(study_harness, rules=listed)
    north = study.north
    north_options = study.build_step_options(study.north)
    own_dir = study.north.home / "data"
    study.release(35)
    run_source_step(
        comity.Asset("drafts/days", partition="2026"),
        build_marked_table(),
        **study.build_step_options(north, format="csv"),
    )
    for _ in range(2):
        run_source_step(comity.Asset("drafts/no", subject="name"), build_marked_table(), **north_options)
    assert len({body.subjects for name, body in list_materializations(north) if name == "drafts/no"}) == 2

    monkeypatch.chdir(study_harness.directory)
    Path("step.toml").write_text(
        f'step = "count"\n[outputs.b]\nasset = "drafts/count"\nfile = "{own_dir}/count.txt"\nformat = "file"\n'
        'media_type = "text/plain"\n'
    )
    script = 'printf 35 >"$COMITY_OUTPUT_B"'
    command_line.run_comity(
        "exec", "--intent", "step.toml", "--home", north.home, "--", "sh", "-c", script, status=0
    )

    assert create_agent(north).call_tool("make", asset="drafts/names", sql="SELECT name FROM released")[
        "version"
    ]
    extracts = [data for name, data in read_all_files(tmp_path).items() if name.endswith(".parquet")]
    assert extracts

    @dg.op
    def count() -> int:
        return 35

    @dg.op
    def rows(number: int) -> pd.DataFrame:
        return build_marked_table(number)

    @dg.graph_asset
    def patients() -> pd.DataFrame:
        return rows(count())

    resources = {"io_manager": GovernedFilesIOManager(base=str(own_dir))}
    defs = dg.Definitions([patients], resources=resources)
    govern(defs, home=north.home, purpose="study", code_root=Path(__file__).parent)
    dg.materialize([patients], resources=resources)

    opened = shutil.copytree(own_dir, tmp_path / "opened")
    north.comity("key", "unseal", opened)
    plain = [
        data for name, data in read_all_files(opened).items() if name.endswith((".parquet", ".csv", ".txt"))
    ]
    assert b"35" in plain
    for guess in (*plain, *extracts, pickle.dumps(35)):
        assert find_files_with_digest(guess, study_harness.directory) == []
    salts = {
        read_sidecar_salt(data) for name, data in read_all_files(opened).items() if name.endswith(".comity")
    }
    assert [name for salt in salts for name in find_files_containing(salt, study_harness.directory)] == []
    assert all(body.content.salted for _, body in list_materializations(north))
    sealed = (study.shared / f"{RELEASED}.parquet").read_bytes()
    assert sealed.startswith(MAGIC)
    assert (
        SEALED_FOOTER.unpack(sealed[-SEALED_FOOTER.size :])[0].hex()
        == north.get_latest_version("released")["digest"]
    )
    compared = north.comity("verification", "publish", "drafts/count", "--file", opened / "count.txt")
    assert compared["outcome"] == "passed"


def test_step_without_salt_support_is_refused_and_leaks_no_digest(study_harness):
    study = create_sealed_study(study_harness, WAITS)
    north = study.north
    guess = b"patients\n35\n"
    response = north.step("released")
    start = north.bridge.start_output(StartRequest(response.intent, "released", copies=True)).start
    content = (response.intent, start, "released", hashlib.sha256(guess).hexdigest(), len(guess), "text/csv")
    with pytest.raises(NodeError, match="its digest is not salted") as raised:
        north.bridge.record_materialization(MaterializationRequest(*content))
    assert raised.value.code == "salt_needed"
    north.bridge.record_discard(DiscardRequest(*content, []))
    assert [body.content.salted for _, body in list_materializations(north)] == [True]
    assert find_files_with_digest(guess, study_harness.directory) == []

    study.release()
    version = north.get_latest_version("released")
    request = ReadRequest("", "released", version["digest"], version["size"])
    assert north.bridge.verify_input(request).admitted

    @dg.asset
    def released() -> object:
        return 35

    resources = {"io_manager": GovernedFilesIOManager(base=str(study_harness.directory / "values"))}
    defs = dg.Definitions([released], resources=resources)
    govern(defs, home=north.home, purpose="study", code_root=Path(__file__).parent)
    run = dg.materialize([released], resources=resources, raise_on_error=False)
    assert "Make sure that the step returns a table" in str(get_step_failure(run, "released"))


def test_fourth_edition_coalition_salts_digests_after_upgrade(study_harness):
    with use_founding_edition(Edition.FOURTH):
        study = create_sealed_study(study_harness, WAITS)
    north = study.north
    institute = study.institute
    own_path = study.north.home / "data/released.parquet"
    study_harness.create_coalition("home", [north], UNSEALED_POLICY)
    study.release()
    assert (
        north.get_latest_version("released", "study")["digest"]
        == hashlib.sha256(own_path.read_bytes()).hexdigest()
    )
    output = " ".join(north.run_for_output("release", "show", "released", "--coalition", "study").split())
    assert "any member can use it to confirm a guess" in output
    assert "comity coalition upgrade --coalition study" in output

    draft = study_harness.directory / "next.toml"
    assert "salted digest" in " ".join(
        north.run_for_output("coalition", "upgrade", "--coalition", "study", "--out", draft).split()
    )
    institute.comity("coalition", "sign", draft)
    for member in (north, institute):
        member.comity("coalition", "join", draft)
    assert run_copy_step("released", "summary", **study.build_step_options(north)).versions

    # One digest serves all coalitions, so an older one gets the salted digest too.
    with use_founding_edition(Edition.FOURTH):
        study_harness.create_coalition("older", [north, institute], STUDY_POLICY)
    study.release(2)
    versions = [north.get_latest_version("released", name) for name in ("study", "home", "older")]
    assert {(version["digest"], version["salted"]) for version in versions} == {(versions[0]["digest"], True)}
    assert find_files_with_digest(own_path.read_bytes(), study_harness.directory) == []
