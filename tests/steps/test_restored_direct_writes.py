"""Tests that a restored node still knows which assets write personal data directly."""

import pytest

import comity
from feed_project import PEOPLE, Project
from study_coalitions import back_up_node, restore_node, run_study_harness


@pytest.mark.slow
def test_writer_without_an_entry_is_stopped_before_its_code_runs_after_a_restore(tmp_path):
    with run_study_harness() as harness:
        project = Project(harness, tmp_path)
        bucket = project.bucket
        entered = []

        # The step has no inputs and gets no record, so only its reported columns show that it has personal data.
        def run():
            with project.open_step(outputs=["renamed"]) as step:
                entered.append(True)
                step.write("renamed", PEOPLE)
                bucket.upload_file(PEOPLE)

        with pytest.raises(comity.WriteRefused):
            run()
        restore_node(harness, project.node, back_up_node(project.node))
        project.node.comity("node", "restore", "--confirm")
        with pytest.raises(comity.WriteRefused) as refusal:
            run()
        assert refusal.value.codes == ["export_unplaced"]
        assert (entered, project.sent) == ([True], [])
