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
from comity.node.client import (
    DiscardRequest,
    MaterializationRequest,
    NodeError,
    ReadRequest,
    ReadResponse,
    ReleaseRequest,
    StartRequest,
)
from comity.node.os_utils.memory_folder import MEMORY_VARIABLE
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
def here(tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    with run_study_harness() as running:
        yield running


def holding(secret: bytes, *folders: Path) -> list[str]:
    """The files that have the beginning of some bytes in their content or name, also in hex."""
    spellings = secret[:8], secret[:8].hex().encode()
    return [
        name
        for folder in folders
        for name, data in read_all_files(folder).items()
        if any(spelling in data + name.encode() for spelling in spellings)
    ]


def confirming(guess: bytes, *folders: Path) -> list[str]:
    return holding(hashlib.sha256(guess).digest(), *folders)


def officer_of(member):
    """Runs `comity release` as a new officer."""
    held = CredentialHolder.create(member, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    return lambda *words: member.run_for_output(
        "release", *words, "--key", held.key, "--credential", held.credential
    )


def contents(member, coalition="study"):
    bodies = map(decode_body, member.list_records(coalition, "actuation"))
    return [
        (body.asset.partition("/")[2], body) for body in bodies if isinstance(body, MaterializationRecord)
    ]


def seen(study, version: str) -> None:
    """Wait until the institute has the record of a version."""
    wait_until_truthy(
        lambda: version in {record.id.hex() for record in study.institute.list_records("study", "actuation")}
    )


def killed(monkeypatch, method: str, work, when=lambda *_: True) -> None:
    """End some work at a call of the store, as a kill would."""
    original = getattr(AssetFolder, method)

    def ends(self, *given, **named):
        if when(*given):
            raise KeyboardInterrupt
        return original(self, *given, **named)

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patched.setattr(AssetFolder, method, ends)
        work()


@pytest.mark.parametrize("form", ["parquet", "csv"])
def test_partner_cannot_confirm_guess_about_pending_or_declined_result(here, form):
    study = create_sealed_study(here, WAITS)
    north = study.north
    institute = study.institute
    officer = officer_of(study.north)
    store = study.build_step_options(north, format=form)["store"]
    own = north.home / f"data/released.{form}"

    def partner_reads():
        with comity.step(inputs=[RELEASED], **study.build_step_options(institute)) as step:
            return int(step.read(RELEASED)["days"][0])

    versions = []
    guesses = []
    salts = []
    for number in (1207, 35, 35):
        versions.append(study.release(number, format=form, versions=0))
        guesses.append(own.read_bytes())
        salts.append(read_sidecar_salt(Path(f"{own}.comity").read_bytes()))
    officer("decline", "released", "--version", versions[0], "--reason", "too detailed")
    assert "not salted" not in (shown := officer("show", versions[1]))
    assert "totals" not in shown
    lacks = north.bridge.check_release(ReleaseRequest(versions[2], institute.name)).causes
    assert "approval from an officer" in lacks[0].message
    assert "Showing 3 of 3 rows" in shown
    institute.step("pooled", RELEASED)
    seen(study, versions[2])
    north.comity("audit", "--out", here.place / "report")
    for kind in ("in-toto", "prov", "dsse"):
        north.comity(
            "lineage", "export", "released", "--out", here.place / kind, "--format", kind, status=None
        )
    digest = north.get_latest_version("released")["digest"]
    assert digest not in (here.place / "prov").read_text(), "it is not the SHA-256 of a file"
    assert guesses[1] == guesses[2]
    assert len({body.content.digest for _, body in contents(north)}) == len(set(salts)) == 3
    assert [name for guess in guesses for name in confirming(guess, here.place)] == []
    assert {
        Path(name).relative_to(north.home).parts[0] for salt in salts for name in holding(salt, here.place)
    } == {"data"}

    # Only `.results` still has the version in the middle.
    officer("approve", "released", "--version", versions[1])
    assert store.copy_approved(north.bridge) == (["released"], [])
    wait_until_truthy(institute.bridge.list_partner_assets)
    assert partner_reads() == 35
    copied = study.shared / f"{RELEASED}.{form}"
    assert copied.read_bytes() == guesses[1]
    assert [bool(holding(salt, study.shared, institute.home)) for salt in salts] == [False, True, False]
    assert holding(salts[0], north.home) == [], "a result that is deleted leaves no salt"

    compare = ("verification", "publish", versions[1], "--file")
    assert institute.comity(*compare, copied)["outcome"] == "passed"
    assert north.comity(*compare, own, status=1)["outcome"] == "differs"
    assert "no salt was found in" in north.run_for_output(
        *compare, shutil.copy(copied, here.place / "alone"), status=2
    )
    copied.write_bytes(guesses[0])
    with pytest.raises(comity.ReadRefused, match="does not match the version that"):
        partner_reads()


def test_salt_survives_kills_rollback_and_in_place_sealing(here, monkeypatch):
    study = create_sealed_study(here, WAITS)
    north = study.north
    ours = study.build_step_options(study.north)
    officer = officer_of(study.north)
    own = north.home / "data"
    copied = study.shared / f"{RELEASED}.parquet"

    def reads(asset="released"):
        with comity.step(inputs=[asset], **ours) as step:
            return step.read(asset)

    def deliver():
        officer("approve", "released", "--yes")
        assert ours["store"].copy_approved(north.bridge) == (["released"], [])

    large = pd.DataFrame({"days": np.random.default_rng(1).random(2_500_000)})
    run_source_step("drafts/large", large, **ours)
    assert north.get_latest_version("drafts/large")["salted"]
    assert len(reads("drafts/large")) == len(large)
    shutil.rmtree(own / "drafts")

    killed(monkeypatch, "commit_version", lambda: study.release(1))
    assert reads().equals(build_marked_table(1))
    assert not list(own.glob(".next/*.salt"))
    first = north.get_latest_version("released")["actuation"]
    wrong = study.release(2)
    north.comity("verification", "publish", wrong, "--failed")
    wait_until_truthy(lambda: north.get_latest_version("released")["actuation"] == first)
    assert reads().equals(build_marked_table(1))

    study.release(3)
    deliver()
    assert study.read_as_institute().equals(build_marked_table(3))
    study.release(4)
    killed(monkeypatch, "write", deliver, lambda path, *_: path == Path(f"{copied}.comity"))
    assert study.read_as_institute().equals(build_marked_table(4))
    assert ours["store"].copy_approved(north.bridge) == (["released"], [])

    before = read_all_files(own)
    salts = {read_sidecar_salt(data) for name, data in before.items() if name.endswith(".comity")}
    here.change_policy("study", [north, study.institute], SEALED_POLICY + EACH_VERSION)
    for place in (own, study.shared):
        assert north.comity("key", "seal", place)["problems"] == []
    assert [name for salt in salts for name in holding(salt, own, study.shared)] == []
    assert confirming(before[str(own / "released.parquet")], own, study.shared) == []
    assert run_copy_step("released", "summary", **ours).versions
    north.comity("key", "unseal", own)
    assert before.items() <= read_all_files(own).items()
    assert reads().equals(build_marked_table(4))


def test_bucket_sidecar_includes_salt_only_for_unsealed_data(here):
    study = create_sealed_study(here, WAITS)
    officer = officer_of(study.north)
    with run_s3_server() as options:
        exchange = BucketExchange(create_bucket(options, "salted").address, options)
        shared = {"exchange": exchange.address, "exchange_options": options}
        for number, policy in enumerate((None, SEALED_POLICY + EACH_VERSION)):
            if policy:
                here.change_policy("study", [study.north, study.institute], policy)
            study.release(number, **shared)
            officer("approve", "released", "--yes")
            study.build_step_options(study.north, **shared)["store"].copy_approved(study.north.bridge)
            assert bool(read_sidecar_salt(exchange.read_sidecar(f"{RELEASED}.parquet"))) == (not policy)
            theirs = study.build_step_options(study.institute, **shared)
            with comity.step(inputs=[RELEASED], outputs=["pooled"], **theirs) as step:
                assert step.read(RELEASED).equals(build_marked_table(number))
                step.write("pooled", build_marked_table())


def test_no_write_path_leaks_unsalted_digest_of_sealed_data(here, tmp_path, monkeypatch):
    listed = build_asset_rule(
        "summary", '@mode("restrict") @reason("no") @obliges("without_listed(column=name, list=drafts/no)")'
    )
    study = create_sealed_study(here, rules=listed)
    north = study.north
    ours = study.build_step_options(study.north)
    own = study.north.home / "data"
    study.release(35)
    run_source_step(
        comity.Asset("drafts/days", partition="2026"),
        build_marked_table(),
        **study.build_step_options(north, format="csv"),
    )
    for _ in range(2):
        run_source_step(comity.Asset("drafts/no", subject="name"), build_marked_table(), **ours)
    assert len({body.subjects for name, body in contents(north) if name == "drafts/no"}) == 2

    monkeypatch.chdir(here.place)
    Path("step.toml").write_text(
        f'step = "count"\n[outputs.b]\nasset = "drafts/count"\nfile = "{own}/count.txt"\nformat = "file"\n'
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

    resources = {"io_manager": GovernedFilesIOManager(base=str(own))}
    defs = dg.Definitions([patients], resources=resources)
    govern(defs, home=north.home, purpose="study", code_root=Path(__file__).parent)
    dg.materialize([patients], resources=resources)

    opened = shutil.copytree(own, tmp_path / "opened")
    north.comity("key", "unseal", opened)
    plain = [
        data for name, data in read_all_files(opened).items() if name.endswith((".parquet", ".csv", ".txt"))
    ]
    assert b"35" in plain
    for guess in (*plain, *extracts, pickle.dumps(35)):
        assert confirming(guess, here.place) == []
    salts = {
        read_sidecar_salt(data) for name, data in read_all_files(opened).items() if name.endswith(".comity")
    }
    assert [name for salt in salts for name in holding(salt, here.place)] == []
    assert all(body.content.salted for _, body in contents(north))
    sealed = (study.shared / f"{RELEASED}.parquet").read_bytes()
    assert sealed.startswith(MAGIC)
    assert (
        SEALED_FOOTER.unpack(sealed[-SEALED_FOOTER.size :])[0].hex()
        == north.get_latest_version("released")["digest"]
    )
    compared = north.comity("verification", "publish", "drafts/count", "--file", opened / "count.txt")
    assert compared["outcome"] == "passed"


def test_step_without_salt_support_is_refused_and_leaks_no_digest(here):
    study = create_sealed_study(here, WAITS)
    north = study.north
    guess = b"patients\n35\n"
    answer = north.step("released")
    start = north.bridge.start_output(StartRequest(answer.intent, "released", copies=True)).start
    content = (answer.intent, start, "released", hashlib.sha256(guess).hexdigest(), len(guess), "text/csv")
    with pytest.raises(NodeError, match="its digest is not salted") as raised:
        north.bridge.record_materialization(MaterializationRequest(*content))
    assert raised.value.code == "salt_needed"
    north.bridge.record_discard(DiscardRequest(*content, []))
    assert [body.content.salted for _, body in contents(north)] == [True]
    assert confirming(guess, here.place) == []

    study.release()
    made = north.get_latest_version("released")
    form = ReadRequest("", "released", made["digest"], made["size"])
    assert north.bridge.verify_input(form).admitted
    assert [cause.code for cause in north.bridge._post("/v1/reads", form, ReadResponse).causes] == [
        "salt_needed"
    ]

    @dg.asset
    def released() -> object:
        return 35

    resources = {"io_manager": GovernedFilesIOManager(base=str(here.place / "values"))}
    defs = dg.Definitions([released], resources=resources)
    govern(defs, home=north.home, purpose="study", code_root=Path(__file__).parent)
    run = dg.materialize([released], resources=resources, raise_on_error=False)
    assert "Make sure that the step returns a table" in str(get_step_failure(run, "released"))


def test_fourth_edition_coalition_salts_digests_after_upgrade(here):
    with use_founding_edition(Edition.FOURTH):
        study = create_sealed_study(here, WAITS)
    north = study.north
    institute = study.institute
    own = study.north.home / "data/released.parquet"
    here.create_coalition("home", [north], UNSEALED_POLICY)
    study.release()
    assert (
        north.get_latest_version("released", "study")["digest"]
        == hashlib.sha256(own.read_bytes()).hexdigest()
    )
    shown = " ".join(north.run_for_output("release", "show", "released", "--coalition", "study").split())
    assert "any member can use it to confirm a guess" in shown
    assert "comity coalition upgrade --coalition study" in shown

    draft = here.place / "next.toml"
    assert "salted digest" in " ".join(
        north.run_for_output("coalition", "upgrade", "--coalition", "study", "--out", draft).split()
    )
    institute.comity("coalition", "sign", draft)
    for member in (north, institute):
        member.comity("coalition", "join", draft)
    assert run_copy_step("released", "summary", **study.build_step_options(north)).versions

    # One digest serves all coalitions, so an older one gets the salted digest too.
    with use_founding_edition(Edition.FOURTH):
        here.create_coalition("older", [north, institute], STUDY_POLICY)
    study.release(2)
    twins = [north.get_latest_version("released", name) for name in ("study", "home", "older")]
    assert {(twin["digest"], twin["salted"]) for twin in twins} == {(twins[0]["digest"], True)}
    assert confirming(own.read_bytes(), here.place) == []
