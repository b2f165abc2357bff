"""Tests that data derived from a partner's goes further only with that owner's informed consent."""

import re
import shlex

import pandas as pd
import pytest

import comity
from comity.node.cli.terminal.options import CommonOptions
from comity.node.client.governance_schemas import ReleaseRequest
from script_clinic import run_copy_step
from sealed_study import RELEASED
from shared_study import create_shared_study
from study_coalitions import INSTITUTE, NORTH, SOUTH, build_policy_toml, wait_until_truthy

pytestmark = pytest.mark.slow_file

OWN_POLICY = 'closed = ["outgoing"]\n' + build_policy_toml(
    {"*/vendor": 'outgoing\nkeep = ["days"]', "*/upload": "outgoing", "*/**": "internal"}
)
RELEASES = f"""
[[releases]]
data_class = "health"
recipients = ["*"]
[[releases]]
data_class = "health/genetic"
recipients = ["{INSTITUTE}"]
[[releases]]
data_class = "cards"
recipients = ["{INSTITUTE}"]
"""
DERIVED = f"{INSTITUTE}/out/g"


def run_printed_command(member, text, monkeypatch):
    """Run the owner's command in a message as it is printed, in a terminal, and confirm its prompt."""
    (command,) = re.findall(r"`comity ((?:waive|release) .*?)`", " ".join(text.split()))
    with monkeypatch.context() as patch:
        patch.setattr(CommonOptions, "is_interactive", True)
        patch.setattr("typer.confirm", lambda *_, **__: True)
        return member.run_for_output(*shlex.split(command))


def start_with_copy(harness):
    study = create_shared_study(harness, build_policy_toml({"*/released": "health"}))
    harness.create_coalition("home", [study.institute], OWN_POLICY)
    study.release()
    run_copy_step(RELEASED, "copy", **study.build_step_options(study.institute))
    return study


def waive_as_printed(study, text, monkeypatch):
    run_printed_command(study.north, text, monkeypatch)
    wait_until_truthy(study.institute.reader("study").list_transitions)


def test_export_of_partners_data_needs_its_waiver(study_harness, monkeypatch):
    study = start_with_copy(study_harness)
    sent = study_harness.directory / "vendor.csv"
    source = study.institute.home / "data/copy.parquet"
    command = ("export", "vendor", "--from", source, "--source-asset", "copy", "--to", sent)

    refusal = study.institute.run_for_output(*command, status=1)
    assert not sent.exists()

    waive_as_printed(study, refusal, monkeypatch)
    study.institute.run_for_output(*command)
    assert list(pd.read_csv(sent)) == ["days"]


@pytest.mark.parametrize(
    ("source", "outputs"),
    [
        ("vendor", ["upload"]),
        ("vendor", [comity.Asset("receipt", external_effect=True)]),
        ("vendor", ["receipt"]),
        ("vendor", []),
        (RELEASED, ["upload"]),
    ],
    ids=["entry", "effect", "undeclared", "no_output", "direct"],
)
def test_upload_of_partners_data_needs_its_waiver(study_harness, monkeypatch, source, outputs):
    study = start_with_copy(study_harness)
    options = study.build_step_options(study.institute)
    run_copy_step("copy", "vendor", **options)
    uploaded = []

    def upload():
        with comity.step(inputs=[source], outputs=outputs, **options) as step:
            uploaded.append(step.read(source))
            raise InterruptedError

    with pytest.raises((comity.StepRefused, comity.InputMissing)) as refusal:
        upload()
    assert not uploaded

    waive_as_printed(study, str(refusal.value), monkeypatch)
    with pytest.raises(InterruptedError):
        upload()
    assert "days" in uploaded[0]


def test_export_for_partners_can_be_read_without_a_waiver(study_harness):
    study = create_shared_study(study_harness, build_policy_toml({"*/released": "outgoing", "*/**": "open"}))
    study.release()
    options = study.build_step_options(study.institute)
    run_copy_step(RELEASED, "released", **options)
    assert run_copy_step("released", "summary", **options).versions


def test_consent_covers_only_the_stricter_classes_that_the_owner_accepted(study_harness, monkeypatch):
    entries = {
        f"{NORTH}/released": "health",
        f"{NORTH}/genes": "health/genetic",
        f"{NORTH}/cards": "cards",
        f"{INSTITUTE}/out/**": "health",
    }
    south = study_harness.member(SOUTH)
    study = create_shared_study(study_harness, build_policy_toml(entries, more=RELEASES), "", south)
    north = study.north
    institute = study.institute
    institute.comity("share", "out/g", "--to", SOUTH)
    approve = ("release", "approve", DERIVED, "--to", SOUTH)

    def derive_from(table):
        north.comity("share", table, "--to", INSTITUTE)
        study.release(asset=table)
        run_copy_step(f"{NORTH}/{table}", "out/staging", **study.build_step_options(institute))
        return run_copy_step("out/staging", "out/g", **study.build_step_options(institute)).versions[0].record

    def is_allowed(version):
        return institute.bridge.check_release(ReleaseRequest(version, SOUTH)).allowed

    def wait_for_request():
        (row,) = wait_until_truthy(lambda: north.comity("waiting"))
        return row["needs"][0]["message"]

    version = derive_from("released")
    assert "lose a protection" not in wait_for_request()
    north.comity(*approve)
    wait_until_truthy(lambda: is_allowed(version))

    # The institute can't extend that consent by deriving the same asset from another table.
    version = derive_from("genes")
    assert not is_allowed(version)
    request = wait_for_request()
    loss = f"{NORTH}/genes (health/genetic)"
    assert loss in request
    assert loss in " ".join(north.run_for_output(*approve, "--yes", status=2).split())
    assert not is_allowed(version)
    assert loss in " ".join(run_printed_command(north, request, monkeypatch).split())
    wait_until_truthy(lambda: is_allowed(version))

    version = derive_from("cards")
    assert not is_allowed(version)
    assert f"{NORTH}/cards (cards)" in wait_for_request()
    north.comity("release", "approve", DERIVED, "--to", "*", "--accept-loss")
    wait_until_truthy(lambda: is_allowed(version))
