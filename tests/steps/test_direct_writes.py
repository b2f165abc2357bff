"""Tests the refusal of steps that would write or upload protected data directly."""

from __future__ import annotations

import re

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge.projects.table_discovery import discover_tables
from comity.node.coalition.initial_policy import generate_policy_files
from comity.node.coalition.scripted_tables import find_script_outputs
from feed_project import PEOPLE, Project
from study_coalitions import run_study_harness


@pytest.fixture
def project(tmp_path):
    with run_study_harness() as harness:
        yield Project(harness, tmp_path)


def define_feed(project, name):
    def send(table):
        table.to_csv(project.folder / "sent.csv", index=False)

    @dg.asset(name=f"{name}_upload", ins={"table": dg.AssetIn(name)})
    def upload(table) -> None:
        send(table)

    return dg.asset(name=name)(lambda people: people), upload


def test_renamed_export_is_not_sent_until_the_printed_edit_is_made(project):
    sent = project.folder / "sent.csv"
    assert not project.run(*define_feed(project, "feed"))
    sent.unlink()
    message = project.run(*define_feed(project, "renamed"))
    assert not sent.exists()
    old, new = re.search("change `(.*?)` to `(.*?)`", message).groups()
    (entry,) = (entry for entry in project.policy.read_text().split("[[assets]]") if old in entry)
    project.add_entry(f"[[assets]]{entry.replace(old, new)}")
    assert project.run(*define_feed(project, "renamed"), selection="renamed_upload")
    assert not sent.exists()
    assert not project.run(*define_feed(project, "renamed"))
    assert list(pd.read_csv(sent)) == ["ward"]


def test_pasting_the_printed_entry_sends_nothing_withheld(project):
    message = project.run(*define_feed(project, "new"))
    project.add_entry(re.search(r"\[\[assets\]\].*?\n\n", message, re.DOTALL)[0])
    assert "closed exports" in project.run(*define_feed(project, "new"))
    assert not (project.folder / "sent.csv").exists()
    project.add_entry('[[assets]]\npattern = "*/new"\ndata_class = "outgoing"\nkeep = ["ward"]\n')
    assert not project.run(*define_feed(project, "new"))
    assert list(pd.read_csv(project.folder / "sent.csv")) == ["ward"]


def test_step_without_a_policy_file_is_refused_too(project):
    project.policy.unlink()
    assert project.run(*define_feed(project, "renamed"))
    assert not (project.folder / "sent.csv").exists()


class S3Files(dg.IOManager):
    def __init__(self, sent):
        self.sent = sent

    def handle_output(self, context, obj):
        self.sent.append(obj)

    def load_input(self, context):
        raise FileNotFoundError


def define_writers(project):
    bucket = project.bucket

    @dg.multi_asset(outs={"left": dg.AssetOut(), "right": dg.AssetOut()})
    def both(people):
        bucket.upload_file(people)
        return people, people

    @dg.op
    def send(table):
        bucket.upload_file(table)
        return table

    @dg.op
    def count(table):
        return table[["ward"]]

    @dg.graph_asset
    def graph(people):
        return count(send(people))

    @dg.asset(partitions_def=dg.StaticPartitionsDefinition(["a"]))
    def daily(people) -> None:
        bucket.upload_file(people)

    return both, graph, daily, dg.asset(name="stored", io_manager_key="s3")(lambda people: people)


@pytest.mark.slow
def test_each_kind_of_writer_is_refused_unless_it_has_the_entry_that_init_proposes(project):
    names = ["daily", "graph", "left", "right", "stored"]
    options = {"resources": {"s3": S3Files(project.sent)}, "partition_key": "a"}
    message = project.run(*define_writers(project), **options)
    assert sorted(set(re.findall(r'pattern = "\*/(\w+)"', message))) == names
    assert not project.sent

    assets = [dg.asset(name="people")(lambda: PEOPLE), *define_writers(project)]
    tables = discover_tables(dg.Definitions(assets=assets, resources=options["resources"]))
    files, _ = generate_policy_files(tables, (), is_closed=True)
    entries = re.findall(r'\[\[assets\]\]\npattern = "\*/\w+"\n.*\n', files["policy.toml"])
    assert len(entries) == len(names)
    project.add_entry("".join(entries))
    assert not project.run(*define_writers(project), **options)
    assert len(project.sent) == 4


def test_writers_without_personal_data_need_no_entry(project):
    @dg.asset
    def wards(people):
        people.to_csv(project.folder / "between.csv")
        return people[["ward"]]

    @dg.asset
    def sheet(wards) -> None:
        wards.to_csv(project.folder / "sheet.csv")

    totals = dg.asset(name="totals", io_manager_key="s3")(lambda people: people[["ward"]])
    assert not project.run(wards, sheet, totals, resources={"s3": S3Files(project.sent)})
    assert (project.folder / "sheet.csv").exists()
    assert len(project.sent) == 1


def define_leaky_feed(project):
    @dg.asset
    def feed(people):
        people.to_csv(project.folder / "all.csv")
        return people

    return feed


def test_export_with_its_own_write_is_refused_until_the_call_is_accepted(project):
    message = project.run(define_leaky_feed(project))
    assert not (project.folder / "all.csv").exists()
    project.edit('keep = ["ward"]', f'keep = ["ward"]\n{re.search("`(own_writes.*?)`", message)[1]}')
    assert not project.run(define_leaky_feed(project))


def test_audit_mode_predicts_both_refusals(project):
    project.node.comity("audit-mode", "start", "*/**")
    assert not project.run(define_leaky_feed(project), *define_feed(project, "renamed"))
    predicted = project.list_predicted()
    assert sorted(predicted) == ["feed", "renamed_upload"]
    assert "export_unseen" in predicted["feed"]
    assert "export_unplaced" in predicted["renamed_upload"]


def test_script_is_stopped_when_it_writes_personal_columns_and_before_its_next_run(project):
    bucket = project.bucket
    entered = []

    def run():
        with project.open_step(outputs=["renamed"]) as step:
            entered.append(True)
            step.write("renamed", PEOPLE)
            bucket.upload_file(PEOPLE)

    for _ in range(2):
        with pytest.raises(comity.WriteRefused) as caught:
            run()
        assert caught.value.codes == ["export_unplaced"]
    assert (entered, project.sent) == ([True], [])


def test_export_may_write_the_file_that_comity_checks(project):
    path = project.folder / "feed.parquet"
    with project.open_step(outputs=["feed"]) as step:
        PEOPLE[["ward"]].to_parquet(path)
        step.write("feed", comity.WrittenFile(path))
    with project.open_step(
        outputs=[
            comity.Asset(
                "feed", save=lambda table: table.to_parquet(path), load=lambda: pd.read_parquet(path)
            )
        ]
    ) as step:
        step.write("feed", PEOPLE)
    assert list(pd.read_parquet(path)) == ["ward"]


SCRIPT = """
import comity
from transfers import send as deliver

with comity.step(inputs=["people"], outputs=["copied"]) as step:
    deliver(step.read("people"))
with comity.step(inputs=["wards"], outputs=["counted"]) as step:
    deliver(step.read("wards"))
with comity.step(inputs=["people"], outputs=["kept"]) as step:
    step.write("kept", step.read("people"))
"""


def test_review_lists_the_writers_of_personal_data_before_they_run(project):
    for name, table in (("people", PEOPLE), ("wards", PEOPLE[["ward"]])):
        with project.open_step(outputs=[name]) as step:
            step.write(name, table)
    project.add_entry('[[assets]]\npattern = "*/people"\ndata_class = "internal"\n')
    review = ("policy", "review", "--policy", project.policy, "--check")
    project.node.run_for_output(*review)
    (project.folder / "job.py").write_text(SCRIPT)
    (project.folder / "transfers.py").write_text("def send(table):\n    client.upload_file(table)\n")
    assert re.findall(r"(\w+) is unclassified", project.node.run_for_output(*review, status=1)) == ["copied"]
    files, _ = generate_policy_files(find_script_outputs(project.folder), (), is_closed=True)
    assert re.findall(r'"\*/(\w+)"\ndata_class = "internal"', files["policy.toml"]) == ["copied", "counted"]
