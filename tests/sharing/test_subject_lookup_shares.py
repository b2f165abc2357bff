"""Tests that `comity why --subject` lists the partners that fetched a person's rows."""

import pandas as pd
import pytest

from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from node_barrier import settle
from partner_reads import QUERY, create_partner_agent
from sealed_study import SEALED_POLICY, UNSEALED_POLICY
from shared_study import create_shared_study
from study_coalitions import INSTITUTE, back_up_node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("policy", [UNSEALED_POLICY, SEALED_POLICY], ids=["unsealed", "sealed"])
def test_share_counts_only_fetched_versions(study_harness, policy):
    pattern = 'pattern = "*/released"\n'
    study = create_shared_study(study_harness, policy.replace(pattern, f'{pattern}subject = "name"\n'))
    back_up_node(study.north)

    def find(person):
        report = study.north.comity("why", "--subject", person)
        assert not report["not_searched"]
        return [(each["name"], each["basis"], each["deliveries"]) for each in report["recipients"]]

    study.release(pd.DataFrame({"name": ["Ada", "Bo"]}))
    assert not find("Ada")
    study.release(pd.DataFrame({"name": ["Ada", "Cy"]}))
    study.read()
    study.read()
    assert find("Ada") == [(INSTITUTE, "delivered", 1)]
    assert not find("Bo")


def test_share_without_index_is_not_searched(study_harness):
    study = create_shared_study(study_harness)
    study.release(pd.DataFrame({"email": ["ada@example.org"]}))
    study.read()
    (gap,) = study.north.comity("why", "--subject", "Ada", status=1)["not_searched"]
    assert (gap["channel"], gap["recipient"], gap["problem"]) == ("share", INSTITUTE, "not_indexed")


def test_exchange_and_agents_query_are_not_searched(study_harness, tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    study, agent = create_partner_agent(study_harness)
    agent.query_rows(QUERY)
    settle()
    report = study.north.comity("why", "--subject", "Ada", "--letter", status=1)
    assert {gap["channel"] for gap in report["not_searched"]} == {"exchange", "partner_step", "agent"}
    assert INSTITUTE not in report["letter"]
