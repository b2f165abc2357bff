"""Tests the node's side of `comity export`: routes, approvals, signed deliveries, and who gets to see them."""

from dataclasses import replace
from operator import methodcaller

import pytest
import trio

from api_calls import build_step_request, materialize_output, submit_step
from comity.node.client import (
    MaterializationRequest,
    NodeClient,
    NodeError,
    NotPermittedError,
    OutputSpec,
    StartRequest,
)
from comity.node.client.delivery_schemas import (
    EXPORT_ORCHESTRATOR,
    DeliveryRequest,
    ExportRoute,
    ListRefreshRequest,
    SendCheckRequest,
)
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.lease_schemas import LeaseConflict, LeaseRequest
from comity.node.derived_state.gap_descriptions import EXPORT_AGAIN_ADVICE
from comity.node.derived_state.locations import get_directory
from comity.node.maintenance.pruning_plan import VALID_VERSIONS_RETAINED
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.history import open_history
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM, LOCATION_CHARS_MAX, read_delivery
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import build_policy_body
from node_barrier import settle
from overview_data import fetch_overview, start_web_ui
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    REFUSED,
    STUDY_POLICY,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    create_clinic_and_institute,
    prune_decisions,
    restore_node,
)
from worker_host import run_worker_host

pytestmark = pytest.mark.slow
ROUTE = ExportRoute("postgresql://hidden-db/shop, table marts.customers", "s3://hidden-bucket/vendor.csv")
ELSEWHERE = replace(ROUTE, destination="s3://hidden-bucket/other.csv")
POLICY = build_policy_toml({"*/vendor": 'outgoing\nkeep = ["notes"]', "*/**": "internal"})
NEEDS_APPROVAL = build_asset_rule("released", DEFERRED, APPROVED)
ROWS_DIGEST = sha256(b"rows").hex()


def create_north(harness, rules="", policy=POLICY):
    north = harness.member(NORTH)
    harness.create_coalition("home", [north], policy, rules)
    return north


def request_export(member, *inputs, asset="released", route=ROUTE, **changes):
    return member.step(asset, *inputs, **{"orchestrator": EXPORT_ORCHESTRATOR, "route": route, **changes})


def record_export(member, *inputs, asset="released", route=ROUTE, **changes):
    """Record a version, and return the request that confirms its delivery."""
    response = request_export(member, *inputs, asset=asset, route=route, **changes)
    version = member.record_outputs(response)[asset].actuation
    return DeliveryRequest(version, route.destination, ROWS_DIGEST, len(b"rows"))


def list_deliveries(member, coalition="home"):
    records = member.list_records(coalition, "observation")
    return [record for record in records if decode_body(record).claim == DELIVERY_CLAIM]


def get_export(member, name, coalition="home"):
    return member.comity("why", name, "--coalition", coalition)["intents"][0].get("export")


def assert_invalid(call, *arguments, **options):
    with pytest.raises(NodeError) as raised:
        call(*arguments, **options)
    assert raised.value.code == "form_invalid"


def test_each_coalition_gets_one_record_and_partners_learn_no_location(study_harness):
    north, institute = create_clinic_and_institute(study_harness)
    route = replace(ROUTE, destination="s3://hidden-bucket/" + "%C3%A9" * 510 + ".csv")
    request = record_export(north, route=route)
    response = north.bridge.confirm_delivery(request)
    assert north.bridge.confirm_delivery(request) == response

    (private,) = list_deliveries(north)
    (shared,) = list_deliveries(north, "study")
    assert response.record in (private.id.hex(), shared.id.hex())
    assert decode_body(private).shown != decode_body(shared).shown
    for coalition, record in (("home", private), ("study", shared)):
        export = get_export(north, "released", coalition)
        assert (export["destination"], export["delivery"]["record"]) == (route.destination, record.id.hex())

    # A vote request carries the observations about its inputs.
    north.materialize("pooled", "released")
    assert list_deliveries(institute, "study") == [shared]
    assert bytes.fromhex(request.sha256) not in shared.to_bytes()
    assert get_export(institute, f"{NORTH}/released", "study") is None
    assert all(b"hidden-" not in record.to_bytes() for record in north.list_records("study"))
    assert all(b"hidden-" not in file.read_bytes() for file in institute.home.rglob("*") if file.is_file())
    assert_invalid(
        institute.bridge.confirm_delivery, replace(request, version=shared.header.subject[0].hex())
    )


def test_details_match_only_their_own_record_without_a_private_coalition(study_harness):
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    coalition = study_harness.create_coalition("study", [north, institute], STUDY_POLICY)
    requests = [record_export(north, route=route) for route in (ROUTE, ELSEWHERE)]
    record_ids = [bytes.fromhex(north.bridge.confirm_delivery(request).record) for request in requests]
    with open_history(NodeDirectory(north.home).store, bytes.fromhex(coalition)) as history:
        first, second = map(history.find, record_ids)
        version = history.find(bytes.fromhex(requests[0].version))
        details, other_details = map(history.read_delivery_details, (first, second))
    assert read_delivery(version, first, details).destination == ROUTE.destination
    assert read_delivery(version, second, other_details) is None
    for invalid_details in (other_details, details.replace(b"vendor", b"vandal"), details + b"\0", b""):
        assert read_delivery(version, first, invalid_details) is None


def test_report_must_match_the_version_and_its_route(study_harness):
    north = create_north(study_harness)
    request = record_export(north)
    other = north.materialize("other").actuation
    for changes in (
        {"destination": ELSEWHERE.destination},
        {"sha256": "0" * 64},
        {"size": 5},
        {"version": other},
    ):
        assert_invalid(north.bridge.confirm_delivery, replace(request, **changes))
    assert list_deliveries(north) == []

    gzipped_export = record_export(north, route=replace(ROUTE, is_gzipped=True))
    assert_invalid(north.bridge.confirm_delivery, replace(gzipped_export, size=-1))
    north.bridge.confirm_delivery(replace(gzipped_export, sha256="1" * 64, size=24))
    assert_invalid(north.bridge.confirm_delivery, replace(gzipped_export, sha256="2" * 64, size=24))
    assert get_export(north, gzipped_export.version)["delivery"]["sha256"] == "1" * 64


def test_salted_digest_is_not_accepted_as_the_hash_of_a_file(study_harness):
    north = create_north(study_harness)
    intent = request_export(north).intent
    start = north.bridge.start_output(StartRequest(intent, "released")).start
    version = north.bridge.record_materialization(
        MaterializationRequest(intent, start, "released", ROWS_DIGEST, 4, "text/csv", salted=True)
    )
    request = DeliveryRequest(version.actuation, ROUTE.destination, ROWS_DIGEST, 4)
    assert_invalid(north.bridge.confirm_delivery, request)


def test_delivery_is_confirmed_late_and_survives_maintenance(study_harness, monkeypatch):
    north = create_north(study_harness)
    request = record_export(north)
    assert get_export(north, "released")["delivery"] is None
    assert "delivery not confirmed" in north.comity("why", "released")["answer"]
    study_harness.change_policy("home", [north], POLICY, build_asset_rule("released", REFUSED))
    ShiftedClock(monkeypatch).day = 2
    north.stop()
    north.comity("key", "renew")
    study_harness.start(north)
    response = north.bridge.confirm_delivery(request)

    (record,) = list_deliveries(north)
    (version,) = north.list_records("home", "actuation")
    assert record.header.authority != version.header.authority
    assert "delivery not confirmed" not in north.run_for_output("why", "released")
    restore_node(study_harness, north, back_up_node(north))
    assert north.bridge.confirm_delivery(request) == response
    explanation = north.comity("why", "released")
    assert explanation["intents"][0]["export"]["delivery"]["record"] == response.record
    assert [gap["kind"] for gap in explanation["gaps"] if "comity export" in gap["advice"]] == ["restore"]


def test_pruning_keeps_the_delivery_of_a_replaced_version(study_harness):
    north = create_north(study_harness)
    north.bridge.confirm_delivery(record_export(north))
    for _ in range(VALID_VERSIONS_RETAINED + 1):
        record_export(north)
    (record,) = list_deliveries(north)
    prune_decisions(study_harness, north)
    with open_history(NodeDirectory(north.home).store, record.header.coalition) as history:
        stored = history.find(record.id)
        version = history.find(record.header.subject[0])
        assert history.find(version.body.intent) is None
        assert read_delivery(version, stored, history.read_delivery_details(stored)) is not None


def test_approval_is_for_one_route(study_harness):
    north = create_north(study_harness, NEEDS_APPROVAL)
    approve = create_approver(north, "home")
    first = request_export(north, run="run", wait_s=0)
    (row,) = north.comity("waiting")
    assert [ROUTE.source, ROUTE.destination] == [fact["lines"][0][1]["name"] for fact in row["facts"][:2]]
    assert ROUTE.destination in north.run_for_output("intent", "show", first.intent)
    approve(first.intent)
    settle()
    study_harness.restart(north)

    routes = (
        ELSEWHERE,
        replace(ROUTE, source="/data/other.csv"),
        replace(ROUTE, is_record_ignored=True),
        None,
    )
    others = [request_export(north, route=route, run="run", wait_s=0) for route in routes]
    assert {response.outcome for response in others} == {"defer"}
    assert len({response.intent for response in (first, *others)}) == 5
    facts = {
        fact["label"]: fact["lines"] for fact in north.comity("intent", "show", others[0].intent)["facts"]
    }
    assert any({"name": ROUTE.destination} in line for line in facts["Changes since the last approval"])

    rerun_response = request_export(north, run="rerun")
    assert (rerun_response.intent, rerun_response.outcome) == (first.intent, "execute")
    north.bridge.start_output(StartRequest(first.intent, "released", run="rerun"))
    continued_response = request_export(north, route=ELSEWHERE, goes_on=["rerun"], wait_s=0)
    assert continued_response.outcome == "defer"
    assert request_export(north, goes_on=["rerun"]).intent == first.intent
    assert_invalid(request_export, north, route=ELSEWHERE, run="rerun", follows=first.intent)


def test_requests_that_differ_only_in_their_route_get_different_intents(study_harness, monkeypatch):
    north = create_north(study_harness, NEEDS_APPROVAL)
    now = north.reader().get_explanation("released")["now"]
    monkeypatch.setattr("in_process_nodes.BackdatedStartClock.now", lambda _: now)
    responses = [request_export(north, route=route, run="run", wait_s=0) for route in (ROUTE, ELSEWHERE)]
    destinations = [get_export(north, response.intent)["destination"] for response in responses]
    assert destinations == [ROUTE.destination, ELSEWHERE.destination]


def test_route_must_be_safe_to_display(study_harness):
    north = create_north(study_harness)
    for text in ("", "a\nb", "a\x1b[2J", "a\u202eb", "a" * (LOCATION_CHARS_MAX + 1)):
        assert_invalid(request_export, north, route=replace(ROUTE, source=text))
        assert_invalid(request_export, north, route=replace(ROUTE, destination=text))
    assert_invalid(request_export, north, route=replace(ROUTE, destination="/out/_u-w6k_/vendor.csv"))
    assert_invalid(request_export, north, orchestrator="dagster")


def test_source_record_is_found_across_coalitions_and_filter_lists_do_not_count(study_harness):
    obligation = '@mode("restrict") @reason("consent") @obliges("without_listed(column=id, list=people)")'
    north, _ = create_clinic_and_institute(study_harness, build_asset_rule("released", obligation))
    north.materialize("people", columns=["id"])
    north.materialize("customers", columns=["id"])
    request_export(north, run="unrecorded")
    (request,) = north.comity("why", "unrecorded", "--coalition", "home")["intents"]
    assert [entry["asset"] for entry in request["intent"]["inputs"].values()] == [f"{NORTH}/people"]
    request_export(north, "customers", run="recorded")
    request_export(north, route=replace(ROUTE, is_record_ignored=True), run="ignored")
    for coalition in ("home", "study"):
        assert get_export(north, "unrecorded", coalition)["source_assets"] == []
        assert get_export(north, "recorded", coalition)["source_assets"] == [f"{NORTH}/customers"]
    runs = ("unrecorded", "recorded", "ignored")
    texts = [north.run_for_output("why", run) for run in runs]
    assert ["no record was found at this location" in text for text in texts] == [True, False, False]


def test_export_without_a_version_gets_no_warning_about_stored_data(study_harness):
    north = create_north(study_harness, build_asset_rule("vendor", DEFERRED, APPROVED))
    assert [warning["code"] for warning in north.comity("why", "vendor")["warnings"]] == ["no_record"]
    request_export(north, asset="vendor", wait_s=0)
    assert north.comity("why", "vendor")["warnings"] == []
    north.bridge.report_returned_columns(ReturnedColumns("vendor", []))
    assert [export.warnings for export in north.reader().list_exports().exports] == [[]]


def test_stricter_policy_advises_another_export(study_harness):
    north = create_north(study_harness)
    output = OutputSpec("vendor", columns=["notes"])
    north.record_outputs(north.step([output], orchestrator=EXPORT_ORCHESTRATOR, route=ROUTE))
    study_harness.change_policy("home", [north], POLICY.replace("notes", "city"))
    (export,) = north.reader().list_exports().exports
    assert [(w["code"], w["advice"]) for w in export.warnings] == [("stricter_rules", EXPORT_AGAIN_ADVICE)]


async def test_worker_confirms_only_versions_in_its_scope(temp_dir):
    async with run_worker_host(temp_dir) as served:
        body = build_step_request("plain/b", orchestrator=EXPORT_ORCHESTRATOR, route=ROUTE)
        await materialize_output(served.node, await submit_step(served.node, body), b"rows")
        lineage = await served.node.call_api(lambda client: client.get_lineage("plain/b"), "reader")
        request = DeliveryRequest(lineage["target"], ROUTE.destination, ROWS_DIGEST, 4)
        outsiders = [
            await served.issue("etl", "plain/a"),
            await served.issue("trial", "**", environment="preview/trial"),
        ]
        for access in outsiders:
            with pytest.raises(NotPermittedError):
                await trio.to_thread.run_sync(NodeClient.from_worker_access(access).confirm_delivery, request)
        exporter = NodeClient.from_worker_access(await served.issue("exporter", "plain/b"))
        assert (await trio.to_thread.run_sync(exporter.confirm_delivery, request)).record


def build_lease(version):
    return LeaseRequest(version, f"run-{version}", "step", [], version=version)


async def test_workers_take_turns_at_a_destination_without_learning_of_each_other(temp_dir):
    def check(workers, versions):
        assert workers["a"].request_lease(build_lease(versions["a"])).status == "held"
        assert workers["b"].request_lease(build_lease(versions["b"])).conflict == LeaseConflict(
            "", "", True, []
        )
        assert not workers["a"].check_sendable(SendCheckRequest(versions["a"])).has_list_changed
        # The version has no index, so it would have to be imported again.
        assert not workers["a"].refresh_list(ListRefreshRequest("plain/a", ROWS_DIGEST, 4)).is_recorded
        for call, request in (
            (workers["b"].request_lease, build_lease(versions["a"])),
            (workers["b"].check_sendable, SendCheckRequest(versions["a"])),
            (workers["b"].refresh_list, ListRefreshRequest("plain/a", ROWS_DIGEST, 4)),
        ):
            with pytest.raises(NodeError) as raised:
                call(request)
            assert raised.value.code == "outside_of_token"

    policy = build_policy_body(assets=(AssetRule("*/plain/**", "outgoing"),))
    async with run_worker_host(temp_dir, policy=policy) as served:
        workers = {}
        versions = {}
        for name in "ab":
            body = build_step_request(f"plain/{name}", orchestrator=EXPORT_ORCHESTRATOR, route=ROUTE)
            await materialize_output(served.node, await submit_step(served.node, body), b"rows")
            lineage = await served.node.call_api(methodcaller("get_lineage", f"plain/{name}"), "reader")
            versions[name] = lineage["target"]
            workers[name] = NodeClient.from_worker_access(await served.issue(name, f"plain/{name}"))
        await trio.to_thread.run_sync(check, workers, versions)


def test_late_report_counts_against_a_newer_version_until_that_passes_its_next_check(study_harness):
    north, _ = create_clinic_and_institute(study_harness)
    study_harness.change_policy(
        "home", [north], build_policy_toml({"*/released": "outgoing", "*/**": "internal"}, ("care", "study"))
    )
    older = record_export(north)
    north.bridge.confirm_delivery(record_export(north, route=ELSEWHERE))
    north.bridge.check_sendable(SendCheckRequest(older.version))
    newer = record_export(north)
    north.bridge.request_lease(build_lease(newer.version))

    for _ in range(2):
        assert north.bridge.confirm_delivery(older).may_have_replaced_newer
    for coalition in ("home", "study"):
        assert list_overtaken_exports(north, coalition) == [(older.version, None)]

    north.bridge.check_sendable(SendCheckRequest(newer.version))
    assert not north.bridge.confirm_delivery(newer).may_have_replaced_newer
    assert not north.bridge.confirm_delivery(older).may_have_replaced_newer
    assert list_overtaken_exports(north, "home") == []


def list_overtaken_exports(member, coalition):
    """Return the overtaking version and the delivery of each export. Intents of the same second come in any order."""
    exports = [
        each["export"] for each in member.comity("why", "released", "--coalition", coalition)["intents"]
    ]
    return [(export["overtaken_by"], export["delivery"]) for export in exports if export["overtaken_by"]]


def list_disclosures(member, *fields):
    return sorted(tuple(row[name] for name in fields) for row in fetch_overview(member)["disclosures"])


def test_delivery_is_one_disclosure_across_coalitions(study_harness):
    north, _ = create_clinic_and_institute(study_harness)
    start_web_ui(study_harness, north)
    for _ in range(2):
        north.bridge.confirm_delivery(record_export(north))
    assert list_disclosures(north, "recipient", "recipient_kind", "how", "basis", "times") == [
        (get_directory(ROUTE.destination), "destination", ["delivery"], "observed", 2)
    ]
    (delivery,) = north.comity("uses", "released", "--coalition", "study")["deliveries"]
    assert (delivery["to"], delivery["versions"], delivery["basis"]) == (ROUTE.destination, 2, "observed")
    assert ROUTE.destination in north.run_for_output("uses", "released", "--coalition", "study")


def test_only_exports_and_reported_uploads_are_disclosures_even_after_pruning(study_harness):
    entries = {
        "*/named": 'outgoing\ndeclared_recipient = "Mailer"',
        "*/unnamed": "outgoing",
        "*/unstarted": "outgoing",
        "*/**": "internal",
    }
    north = create_north(study_harness, policy=build_policy_toml(entries))
    start_web_ui(study_harness, north)
    unstarted_intent = request_export(north, asset="unstarted").intent
    requests = [record_export(north, asset=asset) for asset in ("named", "unnamed")]
    north.materialize("summary", "named")
    fields = ("recipient", "asset", "basis", "is_confirmed")
    named_asset = f"{NORTH}/named"
    unnamed = f"{NORTH}/unnamed"
    assert list_disclosures(north, *fields) == [
        ("Mailer", named_asset, "observed", False),
        (get_directory(ROUTE.destination), unnamed, "observed", False),
    ]
    for request in requests:
        north.bridge.confirm_delivery(request)
    expected = [
        ("Mailer", named_asset, "observed", True),
        (get_directory(ROUTE.destination), unnamed, "observed", True),
    ]
    assert list_disclosures(north, *fields) == expected
    assert [row["intent"] for row in north.comity("intent", "list") if not row["has_started"]] == [
        unstarted_intent
    ]
    assert north.run_for_output("intent", "list").count("not started") == 1

    for _ in range(VALID_VERSIONS_RETAINED + 2):
        north.materialize("summary", "named")
    prune_decisions(study_harness, north)
    assert list_disclosures(north, *fields) == expected
