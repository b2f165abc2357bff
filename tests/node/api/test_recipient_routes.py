"""Tests what a worker may learn and change about the recipients."""

from functools import partial

import pytest
import trio

from comity.node.client import NodeClient, NodeError
from comity.node.client.erasure_schemas import ErasureListRequest
from comity.node.client.recipient_client import (
    fetch_attempts,
    fetch_delivered_notices,
    fetch_erasure_keys,
    fetch_job_recipients,
    publish_recipients,
    record_told_by_hand,
    report_erasure_list,
)
from comity.node.client.recipient_schemas import Erasures, Feed, FeedList, RecipientEntry, RecipientsRequest
from comity.node.client.subject_client import iter_indexed_versions
from comity.node.client.transfer_client import fetch_transfers
from comity.steps.export.feeds import require_all_files_in_scope
from comity.steps.lifecycle.errors import StepRefused
from worker_host import run_worker_host

pytestmark = pytest.mark.slow


async def test_worker_reads_only_the_feeds_in_its_scope_and_cannot_publish(temp_dir):
    files = [Feed(f"plain/{name}", "in.csv", f"{name}.csv") for name in "ab"]
    erasures = Erasures(FeedList("", "erased.csv", "id"), "erase.csv")
    request = RecipientsRequest(
        [
            RecipientEntry(
                "both", "Both", "study", "/both/", files, manifest="all.sha256", erasures=erasures
            ),
            RecipientEntry("one", "One", "study", "/one/", files[:1]),
        ]
    )

    def check(operator, worker):
        publish_recipients(operator, request)
        (visible,) = fetch_job_recipients(worker).recipients
        assert (visible.entry.key, visible.entry.files) == ("both", files[1:])
        # The manifest would present one file as the whole delivery.
        with pytest.raises(StepRefused) as refusal:
            require_all_files_in_scope(visible)
        assert list(refusal.value.codes) == ["delivery_incomplete"]
        with pytest.raises(NodeError):
            publish_recipients(worker, RecipientsRequest([]))
        with pytest.raises(NodeError) as caught:
            fetch_attempts(worker, "plain/a")
        assert caught.value.code == "outside_of_token"
        # A notice covers all of its recipient's files.
        with pytest.raises(NodeError) as caught:
            fetch_erasure_keys(worker, ErasureListRequest("both", 0, {}))
        assert caught.value.code == "outside_of_token"
        with pytest.raises(NodeError):
            record_told_by_hand(worker, "both")

    async with run_worker_host(temp_dir) as served:
        worker = NodeClient.from_worker_access(await served.issue("exporter", "plain/b"))
        await trio.to_thread.run_sync(
            check, NodeClient.from_directory(served.node.home.path, "operator"), worker
        )


async def test_only_the_recipients_own_job_can_compare_ids_and_no_worker_can_look_a_person_up(temp_dir):
    erasures = Erasures(FeedList("", "erased.csv", "id"), "erase.csv")
    entry = RecipientEntry(
        "one", "One", "study", "/one/", [Feed("plain/a", "in.csv", "a.csv")], erasures=erasures
    )
    request = ErasureListRequest("one", 0, {})
    lookups = [fetch_transfers, fetch_delivered_notices, lambda client: list(iter_indexed_versions(client))]
    comparisons = [partial(call, request=request) for call in (fetch_erasure_keys, report_erasure_list)]

    def collect_codes(access, calls):
        codes = set()
        for call in calls:
            try:
                call(NodeClient.from_worker_access(access))
                codes.add("allowed")
            except NodeError as exc:
                codes.add(exc.code)
        return codes

    def check(operator, workers):
        publish_recipients(operator, RecipientsRequest([entry]))
        assert {name: collect_codes(access, comparisons) for name, access in workers.items()} == {
            "job": {"allowed"},
            "other step": {"outside_of_token"},
            "preview": {"outside_of_token"},
            "agent": {"role_forbidden"},
        }
        # The workers' port doesn't serve these routes at all.
        for access in workers.values():
            assert collect_codes(access, lookups) == {"not_found"}

    async with run_worker_host(temp_dir) as served:
        workers = {
            "job": await served.issue("job", "plain/a"),
            "other step": await served.issue("other", "plain/b"),
            "preview": await served.issue("trial", "**", environment="preview/trial"),
            "agent": await served.issue_for_agent("assistant"),
        }
        operator = NodeClient.from_directory(served.node.home.path, "operator")
        await trio.to_thread.run_sync(check, operator, workers)
