"""Tests pseudonyms and filter lists across steps and in agent queries, with a real node, runner, and sandbox."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pyarrow as pa
import pytest

from agents import CredentialHolder, create_agent, create_query_member
from comity.node.client import NodeError, OutputSpec
from comity.node.client.subject_client import fetch_permit_values
from comity.node.node_dir.data_keys import derive_data_key, get_shared_key_path, load_shared_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.starts import start_outputs
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.formats import UnwritableError
from command_line import confirm_list_losses
from masking_samples import compute_pseudonym
from shifted_clock import ShiftedClock
from study_coalitions import StudyMember, build_policy_toml, run_study_harness

pytestmark = pytest.mark.xdist_group("replaced_values")

LIST = "without_listed(column=id, list=withdrawals)"
OBLIGED = {
    "hidden": "pseudonym(columns=id)",
    "common": "pseudonym(columns=id, key=shared)",
    "listed": LIST,
    "both": f"{LIST}; pseudonym(columns=id); without_flagged(columns=refused); fixed(columns=refused)",
    "cut": "coarser(columns=id, step=10)",
    "secret": "without_listed(column=id, list=hidden/gone)",
}
"""By the first part of an asset's name."""


def build_rule(name: str, obligation: str, condition: str = "true") -> str:
    return (
        f'@id("{name}") @mode("restrict") @reason("values") @obliges("{obligation}")\n'
        f'forbid(principal, action == Action::"materialize", resource in DataClass::"{name}") when {{ {condition} }};\n'
    )


POLICY = build_policy_toml(
    {f"*/{name}/**": name for name in (*OBLIGED, "read")} | {"*/**": "plain"}, purposes=("study", "care")
)
RULES = "".join(build_rule(*item) for item in OBLIGED.items()) + build_rule(
    "read", f"{LIST}; pseudonym(columns=id)", 'resource.name like "*/_extracts/*"'
)
PATIENTS = {"id": [11, 12, 13], "days": [3, 5, 8], "refused": [0, 0, 0]}


def materialize(
    member: StudyMember,
    asset: str,
    columns: Any,
    *inputs: str,
    subject: str = "",
    say: Any = None,
    **changes: Any,
) -> dict[str, list[Any]]:
    """Make a version under its permit, as an IO manager does. Returns its columns."""
    request = member.build_step_request([OutputSpec(asset, columns=list(columns))], *inputs, **changes)
    client = RetryingClient(member.bridge, 0.0, notify=say)
    response = client.submit_step(request)
    lifecycle = StepLifecycle(client, request, response)
    lifecycle.start(
        response.outputs, input_kinds=lifecycle.classify_inputs(unread="unhashed"), has_read=False
    )
    store = Files(member.home / ("previews" if "credential" in changes else "data"), versions=0)
    tables = {AssetPartition(tuple(asset.split("/"))): pa.table(columns)}
    with closing(
        StagedOutput(lifecycle, store, tables, lambda _: DeclaredColumns(subject=subject))
    ) as output:
        (version,) = output.write()
    return version.restricted.table.to_pydict()


def capture_refusal(*arguments: Any, **more: Any) -> str:
    with pytest.raises((StepError, UnwritableError)) as caught:
        materialize(*arguments, **more)
    return str(getattr(caught.value, "node_error", None) or caught.value)


def capture_warnings(*arguments: Any) -> str:
    messages: list[str] = []
    materialize(*arguments, say=messages.append)
    return " ".join(messages)


def withdraw(member: StudyMember, *ids: int) -> None:
    materialize(member, "withdrawals", {"id": pa.array(ids, pa.int64())}, subject="id")
    confirm_list_losses(member.home)


def get_error_message(agent: CredentialHolder, sql: str, asset: str = "") -> str:
    result = agent.call_tool("make", sql=sql, asset=asset) if asset else agent.call_tool("query", sql=sql)
    assert result["outcome"] == "error", result
    return result["message"]


def make_asset(agent: CredentialHolder, sql: str, asset: str) -> dict[str, Any]:
    result = agent.call_tool("make", sql=sql, asset=asset)
    assert result["version"], result
    return result


@pytest.fixture(scope="module")
def clinic_and_agent() -> Iterator[tuple[StudyMember, CredentialHolder]]:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, RULES)
        materialize(member, "patients", PATIENTS)
        yield member, create_agent(member, "--asset", "**", "--purpose", "study")


@pytest.fixture
def clinic(clinic_and_agent: tuple[StudyMember, CredentialHolder]) -> StudyMember:
    withdraw(clinic_and_agent[0], 12)
    return clinic_and_agent[0]


@pytest.fixture
def agent(clinic_and_agent: tuple[StudyMember, CredentialHolder]) -> CredentialHolder:
    return clinic_and_agent[1]


@pytest.mark.slow
def test_pseudonyms_are_not_pseudonymized_twice(clinic: StudyMember, agent: CredentialHolder) -> None:
    first = materialize(clinic, "hidden/a", PATIENTS)
    assert first["id"][0] == compute_pseudonym(
        derive_data_key(NodeDirectory(clinic.home), "pseudonym study"), 11
    )
    materialize(clinic, "scores", {"pid": first["id"]}, "hidden/a")
    assert materialize(clinic, "hidden/b", {"id": [*first["id"][:2], "13"]}, "scores")["id"] == first["id"]
    joined = "SELECT count(*) FROM hidden.a a JOIN scores ON pid = a.id JOIN hidden.b b ON pid = b.id"
    assert agent.query_rows(joined) == [(3,)]
    make_asset(agent, "SELECT id, days FROM hidden.a", "hidden/draft")
    assert agent.query_rows("SELECT count(*) FROM hidden.draft JOIN scores ON pid = id") == [(3,)]


@pytest.mark.slow
def test_only_latest_version_of_filter_list_is_accepted(clinic: StudyMember, agent: CredentialHolder) -> None:
    first = materialize(clinic, "both/a", PATIENTS)
    assert materialize(clinic, "both/b", first, "both/a") == first
    materialize(clinic, "listed/a", PATIENTS)
    assert agent.query_rows('SELECT b.days FROM "both/b" b JOIN "both/a" USING (id) ORDER BY 1') == [
        (3,),
        (8,),
    ]
    withdraw(clinic, 12, 13)
    assert agent.query_rows("SELECT days FROM listed.a") == [(3,)]
    assert "Materialize both/a again" in get_error_message(agent, 'FROM "both/a"')
    assert "materialize both/a again" in capture_refusal(clinic, "both/b", first, "both/a")
    coarse_columns = materialize(clinic, "cut/a", PATIENTS)
    assert "materialize cut/a again" in capture_refusal(clinic, "listed/b", coarse_columns, "cut/a")


@pytest.mark.slow
def test_withdrawal_makes_agent_draft_from_extract_out_of_date() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        listed = LIST.replace(")", ", within_days=0)")
        harness.create_coalition(
            "own", [member], POLICY, build_rule("read", listed, 'resource.name like "*/_extracts/*"')
        )
        withdraw(member, 12)
        materialize(member, "read/patients", PATIENTS)
        agent = create_agent(member, "--asset", "**", "--purpose", "study")
        make_asset(agent, "SELECT days FROM read.patients", "draft")
        withdraw(member, 12, 13)
        assert "out_of_date" in str(agent.call_tool("query", sql="FROM draft"))
        assert agent.query_rows("SELECT days FROM read.patients") == [(3,)]


@pytest.mark.slow
def test_draft_of_an_out_of_date_table_is_refused_as_out_of_date() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition(
            "own", [member], POLICY, build_rule("listed", LIST.replace(")", ", within_days=0)"))
        )
        withdraw(member, 12)
        materialize(member, "listed/patients", PATIENTS)
        agent = create_agent(member, "--asset", "**", "--purpose", "study")
        make_asset(agent, "SELECT days FROM listed.patients", "draft")
        withdraw(member, 12, 13)
        result = agent.call_tool("query", sql="FROM draft")
        assert (result["outcome"], result["because"][0]["code"]) == ("refuse", "out_of_date")


@pytest.mark.slow
def test_agent_cannot_reverse_pseudonyms_or_probe_list_with_chosen_values(
    clinic: StudyMember, agent: CredentialHolder
) -> None:
    chosen = "SELECT i AS id, i AS clear FROM range(100) t(i)"
    make_asset(agent, chosen, "read/ids")
    assert "an agent chose its values" in get_error_message(agent, "FROM read.ids")
    for asset in ("hidden/ids", "listed/ids"):
        assert "the query generated some of the column's values" in get_error_message(agent, chosen, asset)
    assert "'again' is derived from 'id'" in get_error_message(
        agent, "SELECT id, id AS again FROM patients", "hidden/ids"
    )
    assert "'other' is derived from 'id'" in get_error_message(
        agent, "SELECT id + 0 AS other FROM patients", "cut/ids"
    )
    # The agent can choose among real values, too. So it gets neither the table nor the number of its rows.
    assert make_asset(agent, "SELECT id FROM patients WHERE id = 11", "hidden/one")["rows_made"] == 1
    result = make_asset(agent, "SELECT id FROM patients WHERE id = 11", "listed/one")
    assert (result["rows_made"], result["cut"]) == (0, True)
    make_asset(agent, chosen, "ids")
    materialize(
        clinic,
        "copied",
        materialize(clinic, "hidden/by_step", {"id": [11], "clear": [11]}, "ids"),
        "hidden/by_step",
    )
    for table in ("hidden.one", "listed.one", "copied"):
        assert "an agent chose values in" in get_error_message(agent, f"FROM {table}")
    materialize(clinic, "withdrawals", {"id": [11]}, "ids", subject="id")
    materialize(clinic, "read/others", PATIENTS)
    assert "an agent chose values in withdrawals" in get_error_message(agent, "FROM read.others")


@pytest.mark.slow
def test_agent_cannot_probe_list_with_other_leading_zeros(
    clinic: StudyMember, agent: CredentialHolder
) -> None:
    materialize(clinic, "withdrawals", {"id": ["012"]}, subject="id")
    confirm_list_losses(clinic.home)
    assert "at least 1 of" in capture_refusal(clinic, "listed/patients", PATIENTS)

    materialize(clinic, "read/patients", PATIENTS)
    message = get_error_message(agent, "FROM read.patients")
    assert "leading zeros" in message
    assert not any(map(str.isdigit, message))

    # If only one of these failed, the agent would know who is on the list.
    for person in (11, 12):
        result = make_asset(agent, f"SELECT id FROM patients WHERE id = {person}", "listed/one")
        assert (result["rows_made"], result["cut"]) == (0, True)


@pytest.mark.slow
def test_agent_can_read_own_drafts_derived_from_extract(clinic: StudyMember, agent: CredentialHolder) -> None:
    materialize(clinic, "read/patients", PATIENTS)
    make_asset(agent, "SELECT id, days FROM read.patients", "read/draft")
    assert agent.query_rows("SELECT count(*) FROM read.draft JOIN read.patients USING (id)") == [(2,)]
    assert make_asset(agent, "FROM read.patients", "both/draft")["rows_made"] == 2
    withdraw(clinic, 13)
    assert "Materialize read/draft again" in get_error_message(agent, "FROM read.draft")


@pytest.mark.slow
def test_preview_uses_separate_pseudonym_keys(clinic: StudyMember) -> None:
    clinic.comity("key", "share", "study", "--out", clinic.home / "study.key")
    clinic.comity("preview", "start", "pr-1", "--class", "data-steward")
    preview = {"credential": "preview/pr-1"}
    for kind in ("hidden", "common"):
        real_columns = materialize(clinic, f"{kind}/real", PATIENTS)
        assert set(real_columns["id"]).isdisjoint(
            materialize(clinic, f"{kind}/tried", PATIENTS, **preview)["id"]
        )
        message = capture_refusal(clinic, "joined", real_columns, f"{kind}/real", f"{kind}/tried", **preview)
        assert f"materialize {kind}/real again in preview/pr-1" in message
    assert "the same `key=`" in capture_warnings(clinic, "joined", PATIENTS, "hidden/real", "common/real")
    materialize(clinic, "hidden/gone", {"id": [12]}, subject="id")
    assert materialize(clinic, "secret/a", materialize(clinic, "hidden/real", PATIENTS), "hidden/real")[
        "days"
    ] == [3, 8]
    preview_columns = materialize(clinic, "hidden/tried", PATIENTS, **preview)
    assert "materialize hidden/gone again in preview/pr-1" in capture_refusal(
        clinic, "secret/a", preview_columns, "hidden/tried", **preview
    )
    response = clinic.step("hidden/late", **preview)
    assert fetch_permit_values(clinic.bridge, response.intent).keys
    clinic.comity("preview", "end", "pr-1", "--yes")
    with pytest.raises(NodeError, match=r"invalidates the permit|[Nn]o permit"):
        fetch_permit_values(clinic.bridge, response.intent)


@pytest.mark.slow
def test_joining_pseudonyms_from_different_keys_warns_or_fails(
    clinic: StudyMember, agent: CredentialHolder
) -> None:
    care_columns = materialize(clinic, "hidden/care", PATIENTS, purpose="care")
    old = materialize(clinic, "hidden/old", PATIENTS)
    remedy = "materialize hidden/care again for the purpose study"
    assert remedy in capture_warnings(clinic, "joined", old, "hidden/old", "hidden/care")
    assert remedy in get_error_message(agent, "FROM hidden.old JOIN hidden.care USING (id)")
    assert agent.query_rows("SELECT count(*) FROM hidden.old") == [(3,)]
    assert remedy in capture_refusal(clinic, "hidden/unclear", care_columns, "hidden/care", "patients")
    assert materialize(clinic, "hidden/twice", care_columns, "hidden/care")["id"] != care_columns["id"]
    assert "materialize hidden/care and then hidden/twice again" in get_error_message(
        agent, "FROM hidden.old, hidden.twice"
    )
    materialize(clinic, "renamed", {"pid": old["id"]}, "hidden/old")
    NodeDirectory(clinic.home).data_secret.rename(clinic.home / "old.secret")
    materialize(clinic, "hidden/new", PATIENTS)
    assert "materialize hidden/old again" in get_error_message(agent, "FROM hidden.old")
    assert "materialize hidden/old again" in capture_refusal(clinic, "hidden/later", old, "hidden/old")
    assert "materialize hidden/old again" in capture_refusal(
        clinic, "joined", old, "hidden/new", "hidden/old"
    )
    remedy = "materialize hidden/old and then renamed again"
    assert remedy in get_error_message(agent, "FROM hidden.new JOIN renamed ON id = pid")
    assert remedy in capture_warnings(clinic, "joined", old, "hidden/new", "renamed")


@pytest.mark.slow
def test_shared_key_is_scoped_to_one_coalition() -> None:
    with run_study_harness() as harness:
        clinic = harness.member("clinic.example")
        north = harness.member("north.example")
        for name in ("a", "b"):
            harness.create_coalition(
                name,
                [clinic, north],
                build_policy_toml({f"*/{name}/**": "common"}),
                build_rule("common", OBLIGED["common"]),
            )
        key_file = harness.directory / "study.key"
        home = NodeDirectory(clinic.home)
        assert "--coalition" in clinic.run_for_output("key", "share", "study", "--out", key_file, status=2)
        clinic.comity("key", "share", "study", "--out", key_file, "--coalition", "a")
        north.comity("key", "import", key_file, "--coalition", "a")
        ids = materialize(clinic, "a/t", PATIENTS)["id"]
        assert ids == materialize(north, "a/t", PATIENTS)["id"]
        assert ids[0] == compute_pseudonym(load_shared_key(home, "study"), 11)
        assert "--out FILE --coalition b" in capture_refusal(clinic, "b/t", PATIENTS)
        # The key of an earlier release names no coalition.
        get_shared_key_path(home, "study").write_bytes(bytes(32))
        assert materialize(clinic, "b/t", PATIENTS)["id"][0] == compute_pseudonym(bytes(32), 11)
        assert materialize(clinic, "a/t", PATIENTS)["id"] == ids
        north.comity(
            "key", "share", "study", "--new", "--out", harness.directory / "new.key", "--coalition", "a"
        )
        materialize(north, "a/t", PATIENTS)
        message = capture_refusal(clinic, "a/joined", PATIENTS, "a/t", "north.example/a/t")
        assert "have north.example materialize north.example/a/t again with the same shared key" in message


@pytest.mark.slow
def test_agent_joins_partner_tables_without_partner_keys() -> None:
    with run_study_harness() as harness:
        clinic = create_query_member(harness)
        north = harness.member("north.example")
        harness.create_coalition("a", [clinic, north], POLICY, RULES)
        north.comity("key", "share", "study", "--out", harness.directory / "study.key")
        for kind in ("hidden", "common"):
            materialize(north, f"from_{kind}", materialize(north, f"{kind}/t", PATIENTS), f"{kind}/t")
        materialize(clinic, "hidden/t", PATIENTS)
        shutil.copytree(north.home / "data", clinic.home / "data/north")
        agent = create_agent(clinic, "--read", "north.example/**", "--read", "hidden/t", "--purpose", "study")
        for kind in ("hidden", "common"):
            tables = f'"north.example/{kind}/t" JOIN "north.example/from_{kind}" USING (id)'
            assert agent.query_rows(f"SELECT count(*) FROM {tables}") == [(3,)]
        result = agent.call_tool("query", sql='FROM hidden.t UNION ALL FROM "north.example/hidden/t"')
        assert len(result["rows"]) == 6
        assert "may contain pseudonyms generated with different keys" in result["message"]


@pytest.mark.slow
def test_expired_permit_provides_keys_only_if_work_has_started(monkeypatch: pytest.MonkeyPatch) -> None:
    with run_study_harness() as harness:
        clinic = harness.member("clinic.example")
        harness.create_coalition("own", [clinic], POLICY, RULES)
        client = RetryingClient(clinic.bridge, 0.0)
        requests = [clinic.build_step_request(f"hidden/{name}") for name in "ab"]
        started_response, late_response = map(client.submit_step, requests)
        start_outputs(
            client, requests[0], started_response, started_response.outputs, has_read=False, evidence=()
        )
        ShiftedClock(monkeypatch).second = late_response.expires + 1 - int(time.time())
        assert fetch_permit_values(client, started_response.intent).keys
        with pytest.raises(NodeError, match="has expired"):
            fetch_permit_values(client, late_response.intent)
        assert (
            start_outputs(
                client, requests[1], late_response, late_response.outputs, has_read=False, evidence=()
            )[0]
            .outputs[0]
            .values.keys
        )


def test_rejects_pseudonyms_from_other_key_mixed_with_raw_values() -> None:
    with run_study_harness() as harness:
        clinic = harness.member("clinic.example")
        harness.create_coalition("own", [clinic], POLICY, RULES)
        materialize(clinic, "patients", PATIENTS)
        care_columns = materialize(clinic, "hidden/care", PATIENTS, purpose="care")
        message = capture_refusal(clinic, "hidden/unclear", care_columns, "hidden/care", "patients")
        assert "hidden/care again for the purpose study" in message


@pytest.mark.slow
def test_detects_agent_chosen_values_in_long_lineage_with_empty_cache(clinic, agent, monkeypatch):
    make_asset(agent, "SELECT 11 AS id, 11 AS clear", "guesses")
    rows = materialize(clinic, "hidden/guesses", {"id": [11], "clear": [11]}, "guesses")
    materialize(clinic, "history", rows, "hidden/guesses")
    for _ in range(201):
        materialize(clinic, "history", rows, "history")
    monkeypatch.setattr("comity.node.intents.execution.masking_lineage._TRACE_CACHE", {})
    assert "an agent chose values in" in get_error_message(agent, "FROM history")
