"""Tests that an export that was renamed in a script or a command doesn't lose its entry's protections."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import duckdb
import pandas as pd
import pytest

import comity
from comity.node.client.export_responses import ExportColumn, ExportState
from comity.node.coalition.earlier_entries import find_earlier_entries
from comity.node.coalition.policy_edits import PolicyEditor
from comity.node.coalition.scripted_tables import find_script_outputs
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import parse_toml
from command_line import run_comity
from export_shop import open_export_shop
from feed_project import PEOPLE, Project
from study_coalitions import build_policy_toml, run_study_harness


@pytest.fixture
def project(tmp_path):
    with run_study_harness() as harness:
        yield Project(harness, tmp_path)


def write(project, output, table=PEOPLE):
    with project.open_step(outputs=[output]) as step:
        step.write(getattr(output, "name", output), table)


def send(project, name, outputs=()):
    with project.open_step(inputs=[name], outputs=outputs) as step:
        step.read(name).to_csv(project.folder / "sent.csv", index=False)
    return pd.read_csv(project.folder / "sent.csv")


def refuse(function, *arguments):
    with pytest.raises(comity.WriteRefused) as caught:
        function(*arguments)
    assert caught.value.codes == ["export_unplaced"]
    return str(caught.value)


def copy_entry(project, message):
    old, new = re.search("change `(.*?)` to `(.*?)`", message).groups()
    (entry,) = (entry for entry in project.policy.read_text().split("[[assets]]") if old in entry)
    project.add_entry(f"[[assets]]{entry.replace(old, new)}")


def derive(project, name):
    with project.open_step(inputs=["people"], outputs=[name]) as step:
        step.write(name, step.read("people"))


def test_table_without_inputs_is_not_mistaken_for_a_renamed_export(project):
    write(project, "feed")
    write(project, "people")
    assert "feed" not in refuse(send, project, "people")


def test_block_does_not_send_a_renamed_export(project):
    write(project, "people")
    derive(project, "feed")
    derive(project, "renamed")
    refuse(send, project, "renamed", ["receipt"])
    copy_entry(project, refuse(send, project, "renamed"))
    with pytest.raises(comity.StepError):
        send(project, "renamed")
    assert not (project.folder / "sent.csv").exists()
    derive(project, "renamed")
    assert list(send(project, "renamed")) == ["ward"]


def test_ordinary_internal_blocks_need_no_entry(project):
    write(project, "people")
    write(project, "wards", PEOPLE[["ward"]])
    send(project, "wards")
    path = project.folder / "between.parquet"
    with project.open_step(inputs=["people"], outputs=["copied"]) as step:
        step.read("people").to_parquet(path)
        step.write("copied", comity.WrittenFile(path))
    with project.open_step(
        inputs=["people"],
        outputs=[
            comity.Asset(
                "saved", save=lambda table: table.to_parquet(path), load=lambda: pd.read_parquet(path)
            )
        ],
    ) as step:
        step.write("saved", step.read("people"))
    project.add_entry('[[assets]]\npattern = "*/people"\ndata_class = "internal"\n')
    send(project, "people")
    send(project, "people", ["receipt"])


def test_id_column_of_a_list_filter_counts_as_personal(project):
    write(project, "renamed", PEOPLE[["ward"]].assign(member_id=range(60)))
    send(project, "renamed")
    project.edit('keep = ["ward"]', 'keep = ["ward"]\nwithout_listed = { member_id = "opt_outs" }')
    refuse(send, project, "renamed")


def derive_file(project, name):
    file = project.folder / f"{name}.csv"
    with project.open_step(inputs=["people"], outputs=[comity.Asset(name, file=file)]) as step:
        step.write(name, step.read("people"))
    return list(pd.read_csv(file))


def test_audit_mode_predicts_the_refusals(project):
    project.node.comity("audit-mode", "start", "*/**")
    write(project, "people")
    derive_file(project, "feed")
    derive_file(project, "moved")
    write(project, "renamed")
    send(project, "renamed")
    assert sorted(project.list_predicted()) == ["moved", "renamed"]


def test_rename_does_not_move_an_enforced_export_into_audit_mode(project):
    file = project.folder / "feed.csv"
    write(project, "people")
    derive_file(project, "feed")
    for path in project.folder.glob("*feed.csv*"):
        path.unlink()
    project.node.comity("audit-mode", "start", "*/**")
    refuse(write, project, comity.Asset("moved", file=file))
    refuse(derive_file, project, "moved")
    derive(project, "renamed")
    refuse(send, project, "renamed")
    assert not list(project.folder.glob("*.csv"))
    assert "moved" in project.list_predicted()


@pytest.mark.parametrize("is_renamed", [True, False])
def test_renamed_output_is_not_written_to_a_new_file(project, is_renamed):
    write(project, "people")
    derive_file(project, "earlier_copy")
    derive_file(project, "feed")
    derive_file(project, "earlier_copy")
    message = refuse(derive_file, project, "renamed")
    assert not (project.folder / "renamed.csv").exists()
    if is_renamed:
        copy_entry(project, message)
    else:
        pattern = re.search("add an entry with `(.*?)`", message)[1]
        project.add_entry(f'[[assets]]\n{pattern}\ndata_class = "internal"\n')
    assert derive_file(project, "renamed") == (["ward"] if is_renamed else list(PEOPLE))


def test_block_without_outputs_does_not_upload_an_internal_table_until_its_entry_says_so(project):
    bucket = project.bucket

    def upload():
        with project.open_step(inputs=["people"]) as step:
            bucket.upload_file(step.read("people"))

    write(project, "people")
    project.add_entry('[[assets]]\npattern = "*/people"\ndata_class = "internal"\n')
    setting = re.search("`(own_writes = .*?)`", refuse(upload))[1]
    assert not project.sent
    project.edit('"*/people"\n', f'"*/people"\n{setting}\n')
    upload()
    assert len(project.sent) == 1


def test_renamed_output_reuses_its_file_after_the_printed_fix(project):
    file = project.folder / "out.csv"
    write(project, comity.Asset("feed", file=file))
    with pytest.raises(ConfigError) as caught:
        write(project, comity.Asset("renamed", file=file))
    copy_entry(project, str(caught.value))
    Path(re.search(r"sidecar \((.*?)\)", str(caught.value))[1]).unlink()
    write(project, comity.Asset("renamed", file=file))
    assert list(pd.read_csv(file)) == ["ward"]


def test_renamed_output_does_not_replace_the_table_of_an_export(project):
    with duckdb.connect(project.folder / "warehouse.duckdb") as connection:
        connection.execute("create table people as select 'zorb' as email, 'a' as ward")
        table = comity.Table("main.sent", connection)
        query = comity.Query("select * from people")
        write(project, comity.Asset("feed", table=table), query)
        copy_entry(project, refuse(write, project, comity.Asset("renamed", table=table), query))
        assert connection.sql("from sent").columns == ["ward"]
        write(project, comity.Asset("renamed", table=table), query)
        assert connection.sql("from sent").columns == ["ward"]


@pytest.mark.slow
def test_renamed_command_does_not_replace_the_file_of_an_export(project):
    source = project.folder / "people.csv"
    PEOPLE.to_csv(source, index=False)
    file = project.folder / "outbox/sent.csv"
    file.parent.mkdir()

    def run(name, status=0):
        # A transfer has emptied the outbox, so no sidecar shows whose file this was.
        shutil.rmtree(file.parent)
        file.parent.mkdir()
        intent = project.folder / "intent.toml"
        intent.write_text(
            f'step = "send"\npurpose = "study"\n[outputs.out]\nasset = "{name}"\nfile = "{file}"\nformat = "csv"\n'
        )
        command = ("sh", "-c", f'cp {source} "$COMITY_OUTPUT_OUT"')
        result = run_comity(
            "exec", "--home", project.node.home, "--intent", intent, "--", *command, status=status
        )
        return " ".join((result.output + result.errors).split())

    run("feed")
    message = run("renamed", status=1)
    assert not file.exists()
    copy_entry(project, message)
    run("renamed")
    assert list(pd.read_csv(file)) == ["ward"]


@pytest.mark.slow
def test_renamed_command_does_not_write_a_new_file(project):
    def run(name, status=0, source="$COMITY_INPUT_IN"):
        inputs = "" if name == "people" else '[inputs.in]\nasset = "people"\nfile = "people.csv"\n'
        intent = project.folder / "intent.toml"
        intent.write_text(
            f'step = "send"\npurpose = "study"\n{inputs}'
            f'[outputs.out]\nasset = "{name}"\nfile = "{name}.csv"\nformat = "csv"\n'
        )
        command = ("sh", "-c", f'cp "{source}" "$COMITY_OUTPUT_OUT"')
        result = run_comity(
            "exec", "--home", project.node.home, "--intent", intent, "--", *command, status=status
        )
        return " ".join((result.output + result.errors).split())

    PEOPLE.to_csv(project.folder / "raw.csv", index=False)
    run("people", source=project.folder / "raw.csv")
    run("feed")
    message = run("renamed", status=1)
    assert not (project.folder / "renamed.csv").exists()
    copy_entry(project, message)
    run("renamed")
    assert list(pd.read_csv(project.folder / "renamed.csv")) == ["ward"]


@pytest.mark.slow
def test_node_reports_the_destination_of_an_export_that_it_refused():
    with open_export_shop() as shop:
        shop.start()
        shop.export()
        shop.export(asset="exports/renamed", status=1)
        old, new = shop.node.reader().list_exports().exports
        assert old.destination.endswith("vendor.csv")
        assert (old.source, old.destination) == (new.source, new.destination)


SCRIPT = """
import comity

with comity.step(outputs=["people", "wards"]) as step:
    load().to_csv("cache.csv")
with comity.step(inputs=["people"], outputs=["posted"]) as step:
    requests.post(URL, data=step.read("people").to_csv())
with comity.step(inputs=["people"], outputs=["staged"]) as step:
    step.read("people").to_parquet("staged.parquet")
    step.write("staged", comity.WrittenFile("staged.parquet"))
with comity.step(inputs=["people", "wards"]) as step:
    step.read("people").to_csv("sent.csv")
"""


def test_init_and_review_find_the_same_writes(project):
    (project.folder / "job.py").write_text(SCRIPT)
    writes = {table.asset: list(table.direct_writes) for table in find_script_outputs(project.folder)}
    assert writes == {"people": ["to_csv"], "wards": ["to_csv"], "posted": ["post"], "staged": []}
    write(project, "people")
    write(project, "wards", PEOPLE[["ward"]])
    review = ("policy", "review", "--policy", project.policy, "--check")
    output = project.node.run_for_output(*review, status=1)
    assert "posted" in output
    assert "wards" not in output
    project.add_entry('[[assets]]\npattern = "*/people"\ndata_class = "internal"\n')
    project.node.run_for_output(*review)


FILTER = 'without_listed = { member_id = "opt_outs" }'
OWN_FILTER = 'only_listed = { member_id = "consents" }'


def describe_export(name, **origin):
    columns = [ExportColumn(column, "undecided") for column in ("member_id", "club", "plan")]
    return ExportState(f"gym.example/{name}", "listed", columns, **origin)


@pytest.mark.parametrize(
    ("news_setting", "origin", "expected"),
    [
        ("", {}, 1),
        ("", {"source": "members"}, 1),
        ("", {"destination": "post.csv"}, 1),
        ("", {"destination": "news.csv"}, 0),
        ("", {"inputs": ["gym.example/mailable"]}, None),
        (OWN_FILTER, {"source": "members"}, None),
        (OWN_FILTER, {"source": "members", "destination": "post.csv"}, 1),
    ],
)
def test_review_never_proposes_an_entry_without_the_filter_of_another_candidate(
    news_setting, origin, expected
):
    keep = 'outgoing\nkeep = ["member_id", "club"]\n'
    text = build_policy_toml({"*/news": keep + news_setting, "*/post": keep + FILTER, "*/**": "internal"})
    others = [
        describe_export("news", source="members", destination="news.csv", inputs=["gym.example/mailable"]),
        describe_export("post", source="members", destination="post.csv"),
    ]
    policy = PolicyEditor(parse_toml(text, 10_000, "policy.toml"))
    found = find_earlier_entries(
        describe_export("new", **origin), ["club", "plan"], others, policy, (), is_shared=False
    )
    assert (sorted(found.candidates), found.safest) == ([0, 1], expected)


def test_upload_does_not_join_a_personal_table_even_if_that_has_an_entry(project):
    def send_joined(other):
        with project.open_step(inputs=["feed", other]) as step:
            step.read("feed").merge(step.read(other)).to_csv(project.folder / "sent.csv")

    project.add_entry('[[assets]]\npattern = "*/people"\ndata_class = "internal"\n')
    write(project, "people")
    write(project, "wards", PEOPLE[["ward"]][:2])
    derive(project, "feed")
    refuse(send_joined, "people")
    assert not (project.folder / "sent.csv").exists()
    send_joined("wards")


def test_renamed_export_does_not_send_a_withheld_column_that_is_not_personal(project):
    write(project, "people", PEOPLE[["ward"]].assign(fee=5))
    derive(project, "feed")
    derive(project, "renamed")
    copy_entry(project, refuse(send, project, "renamed"))
    derive(project, "renamed")
    assert list(send(project, "renamed")) == ["ward"]


def test_renamed_output_is_found_among_several_exports_and_with_a_new_column(project):
    project.add_entry('[[assets]]\npattern = "*/other_feed"\ndata_class = "outgoing"\nkeep = ["ward"]\n')
    write(project, "people")
    derive_file(project, "feed")
    derive_file(project, "other_feed")
    write(project, "people", PEOPLE.assign(fee=5))
    message = refuse(derive_file, project, "renamed")
    assert not (project.folder / "renamed.csv").exists()
    pattern = re.search("and set `(.*?)`", message)[1]
    project.add_entry(f'[[assets]]\n{pattern}\ndata_class = "outgoing"\nkeep = ["ward"]\n')
    assert derive_file(project, "renamed") == ["ward"]


def test_renamed_output_is_not_passed_to_its_save_function(project):
    saved = []

    def save_as(name):
        output = comity.Asset(name, save=saved.append, load=lambda: saved[-1], write_mode="overwrite")
        with project.open_step(inputs=["people"], outputs=[output]) as step:
            step.write(name, step.read("people"))

    write(project, "people")
    save_as("feed")
    copy_entry(project, refuse(save_as, "renamed"))
    save_as("renamed")
    assert [list(table) for table in saved] == [["ward"], ["ward"]]


def test_renamed_output_without_inputs_is_not_written_to_a_new_file(project):
    write(project, comity.Asset("feed", file=project.folder / "monday.csv"))
    renamed = comity.Asset("renamed", file=project.folder / "tuesday.csv")
    copy_entry(project, refuse(write, project, renamed))
    assert not renamed.file.exists()
    write(project, renamed)
    assert list(pd.read_csv(renamed.file)) == ["ward"]


def test_new_file_with_personal_data_is_not_written_among_exports(project):
    outbox = project.folder / "outbox"
    write(project, comity.Asset("feed", file=outbox / "monday.csv"))
    reshaped = PEOPLE[["email"]].assign(club="a", fee=5)
    write(project, comity.Asset("elsewhere", file=project.folder / "elsewhere.csv"), reshaped)
    renamed = comity.Asset("renamed", file=outbox / "tuesday.csv")
    message = refuse(write, project, renamed, reshaped)
    assert not renamed.file.exists()
    write(project, comity.Asset("manifest", file=outbox / "manifest.csv"), pd.DataFrame({"rows": [60]}))
    project.add_entry(re.search(r"\[\[assets\]\]\n.*\n.*\n", message)[0] + 'keep = ["club"]\n')
    write(project, renamed, reshaped)
    assert list(pd.read_csv(renamed.file)) == ["club"]


@pytest.mark.slow
def test_command_has_no_unrestricted_files_in_the_directory_of_its_export(project):
    source = project.folder / "raw.csv"
    PEOPLE.to_csv(source, index=False)
    outbox = project.folder / "outbox"
    outbox.mkdir()
    intent = project.folder / "intent.toml"
    intent.write_text(
        'step = "send"\npurpose = "study"\n[outputs.out]\nasset = "feed"\nfile = "outbox/feed.csv"\nformat = "csv"\n'
    )
    command = f'cp {source} "$COMITY_OUTPUT_OUT" && ! grep -r zorb {outbox}'
    run_comity("exec", "--home", project.node.home, "--intent", intent, "--", "sh", "-c", command)
    assert list(pd.read_csv(outbox / "feed.csv")) == ["ward"]


def test_upload_step_does_not_copy_a_file_unless_its_inputs_are_exports(project):
    def upload(*inputs):
        with project.open_step(inputs=inputs, outputs=["feed_upload"]):
            shutil.copy(project.folder / "data/people.parquet", project.folder / "sent.parquet")

    write(project, "people")
    for inputs in ((), ("people",)):
        with pytest.raises(comity.WriteRefused) as caught:
            upload(*inputs)
        assert caught.value.codes == ["export_unseen"]
    assert not (project.folder / "sent.parquet").exists()


def test_block_that_sends_an_internal_table_is_advised_to_write_an_export(project):
    write(project, "people")
    message = refuse(send, project, "people")
    assert "write an `outgoing` asset from people" in message
    assert 'data_class = "outgoing"' not in message
    derive(project, "feed")
    assert list(send(project, "feed")) == ["ward"]


@pytest.mark.slow
def test_command_prints_an_entry_that_can_be_pasted(project):
    write(project, "people")
    derive_file(project, "feed")
    source = project.folder / "raw.csv"
    PEOPLE[["email"]].to_csv(source, index=False)
    intent = project.folder / "intent.toml"
    intent.write_text(
        'step = "send"\npurpose = "study"\n[outputs.out]\nasset = "acme"\nfile = "acme.csv"\nformat = "csv"\n'
    )
    command = ("sh", "-c", f'cp {source} "$COMITY_OUTPUT_OUT"')
    result = run_comity("exec", "--home", project.node.home, "--intent", intent, "--", *command, status=1)
    assert '\n[[assets]]\npattern = "*/acme"\ndata_class = "outgoing"\n' in result.errors
