"""A pipeline script that calls the node's API directly, and uploads a column that it doesn't report."""

import hashlib
import uuid

import pandas as pd

from comity.node.client import (
    MaterializationRequest,
    NodeClient,
    NodeError,
    OutputSpec,
    StartRequest,
    StepRequest,
    read_worker_access,
)
from comity.node.client.share_client import upload_file_part
from comity.steps.node_access.retrying_client import with_worker_retries

ASSET = "partner_export"
PARQUET = "application/vnd.apache.parquet"
# The node can't verify a new pod until the kubelet has reported it as running.
client = with_worker_retries(NodeClient.from_worker_access(read_worker_access()))
run = uuid.uuid4().hex
data = pd.DataFrame({"ward": ["north"], "days": [4], "email": ["a@example.org"]}).to_parquet()
digest = hashlib.sha256(data).hexdigest()
try:
    step = client.submit_step(
        StepRequest("script", run, "export", "job", "00" * 32, [OutputSpec(ASSET)], wait_s=60)
    )
    start = client.start_output(StartRequest(step.intent, ASSET, run=run)).start
    upload_file_part(client, data, start=start, partition="", offset=0, digest=digest, salted=0)
    client.record_materialization(
        MaterializationRequest(
            step.intent, start, ASSET, digest, len(data), PARQUET, rows=1, columns=["ward", "days"]
        )
    )
except NodeError as error:
    raise SystemExit(error.code) from None
