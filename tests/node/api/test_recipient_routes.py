"""Tests what a worker may learn and change about the recipients."""

import pytest
import trio

from comity.node.client import NodeClient, NodeError
from comity.node.client.erasure_schemas import ErasureListRequest
from comity.node.client.recipient_client import (
    fetch_attempts,
    fetch_erasure_keys,
    fetch_job_recipients,
    publish_recipients,
    record_told_by_hand,
)
from comity.node.client.recipient_schemas import Erasures, Feed, FeedList, RecipientEntry, RecipientsRequest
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
