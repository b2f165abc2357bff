"""A pipeline that calls the node's API directly, and files that would leak data if the node shared them."""

import hashlib
import io
import json
import uuid

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest, StepRequest
from comity.node.client.key_transport import KeyUnwrapper, Recipient
from comity.node.client.share_client import upload_file_part
from comity.protocol.exchange.sealing import SEALED_FOOTER, compute_salted_digest
from comity.protocol.limits import FILE_RANGE_BYTES
from comity.steps.storage.disk.sealed_files import create_sealing_writer
from comity.steps.tables.formats import MEDIA_TYPES

ADDRESS = "ann@mail.example"
EXPORT = 'outgoing\nkeep = ["ward", "days"]\nmask = { name = "hidden" }\npseudonymize = ["id"]\n'
GOOD = pd.DataFrame({"ward": ["north", "south"], "days": [4, 7], "name": "hidden", "id": "p_" + "0a" * 16})


def to_parquet(table, **options):
    sink = io.BytesIO()
    pq.write_table(pa.Table.from_pandas(table) if isinstance(table, pd.DataFrame) else table, sink, **options)
    return sink.getvalue()


def to_csv(frame):
    return frame.to_csv(index=not isinstance(frame.index, pd.RangeIndex)).encode()


def build_bad_files():
    """Return each file that violates `EXPORT`, with its cause and whether the default check finds it, keyed by name."""
    column = "staged_column_not_permitted"
    values = "staged_values_not_permitted"
    table = pa.Table.from_pandas(GOOD)
    frames = {
        "extra column": (GOOD.assign(email=ADDRESS), column, True),
        "named index": (GOOD.assign(email=ADDRESS).set_index("email"), column, True),
        "unnamed index": (GOOD.set_axis([ADDRESS] * 2), column, True),
        "skipped mask": (GOOD.assign(name="Ann"), values, True),
        "raw IDs": (GOOD.assign(id=["1001", "1002"]), values, True),
        "address in a kept column": (GOOD.assign(ward=ADDRESS), "personal_kept", False),
    }
    categories = GOOD.astype({"ward": pd.CategoricalDtype(["north", "south", "Ann"])})
    listed = pa.ListArray.from_arrays([0, 0, 2], pa.array(categories.ward))
    annotated_table = table.set_column(0, table.field(0).with_metadata({"comment": "Ann"}), table[0])
    metadata = {
        "footer": {"note": "Ann"},
        "pandas attributes": {"pandas": json.dumps({"attributes": {"note": "Ann"}})},
        "Comity's own metadata": {"comity.table": ADDRESS},
        "numeric categories": {"comity.types": '{"days": {"categories": [["4", "7", "1001"]]}}'},
    }
    return {
        **{
            f"{name} {encode.__name__}": (encode(frame), *rest)
            for name, (frame, *rest) in frames.items()
            for encode in (to_parquet, to_csv)
        },
        **{
            name: (to_parquet(table.replace_schema_metadata(value)), values, False)
            for name, value in metadata.items()
        },
        "range index": (to_parquet(GOOD.set_axis(pd.RangeIndex(1001, 1003, name="patient"))), column, True),
        "struct": (to_parquet(GOOD.assign(ward=[{"email": ADDRESS}] * 2)), "column_not_restrictable", True),
        "repeated column": (
            to_parquet(table.append_column("name", [["Ann"] * 2])),
            "columns_not_named",
            True,
        ),
        "long row": (to_csv(GOOD) + f"east,1,hidden,,{ADDRESS}\n".encode(), "not_a_table", True),
        "categories": (to_parquet(categories), values, False),
        "dictionary page": (to_parquet(categories, store_schema=False), values, False),
        "categories in a list": (to_parquet(table.set_column(0, "ward", listed)), values, False),
        "field metadata": (to_parquet(annotated_table), values, False),
        "appended file": (to_parquet(GOOD.assign(email=ADDRESS)) + to_parquet(GOOD), values, False),
        "appended file with a page index": (
            to_parquet(GOOD.assign(email=ADDRESS), write_page_index=True)
            + to_parquet(GOOD, write_page_index=True),
            values,
            False,
        ),
        "dropped column's name": (
            to_parquet(pa.Table.from_pandas(GOOD.assign(Ann=1)).select(list(GOOD))),
            values,
            False,
        ),
    }


def get_error_code(request, *arguments, **options):
    """Send a request, and return the code with which the node rejects it, or an empty string."""
    try:
        request(*arguments, **options)
    except NodeError as error:
        return error.code
    return ""


class DirectWrite:
    """A permitted and started output, for which a test can upload and report arbitrary data."""

    def __init__(self, client, asset="released", **output):
        self.client = client
        self.asset = asset
        run = uuid.uuid4().hex
        unwrapper = KeyUnwrapper()
        self.partition = output.get("partition", "")
        request = StepRequest(
            "script", run, "export", "job", "00" * 32, [OutputSpec(asset, **output)], wait_s=20
        )
        self.intent = client.submit_step(request).intent
        start = client.start_output(
            StartRequest(
                self.intent, asset, partition=self.partition, run=run, recipient=Recipient(unwrapper.public)
            )
        )
        self.start = start.start
        self.keys = unwrapper.unwrap(start.key) if start.key else {}

    def upload(self, data, *, encrypts=True):
        salt = bytes(32) if self.keys else b""
        digest = compute_salted_digest(hashlib.sha256(data).hexdigest(), salt)
        media_type = MEDIA_TYPES["parquet" if data.endswith(b"PAR1") else "csv"]
        self.fields = {"digest": digest, "size": len(data), "media_type": media_type, "salted": bool(salt)}
        for header, key in self.keys.items():
            self.fields["seal"], sink = header.seal, io.BytesIO()
            create_sealing_writer(data, digest, header, key, salt)(sink)
            data = (
                sink.getvalue()
                if encrypts
                else header.to_bytes() + data + sink.getvalue()[-SEALED_FOOTER.size :]
            )
        for offset in range(0, len(data), FILE_RANGE_BYTES):
            last = {"digest": digest} if offset + FILE_RANGE_BYTES >= len(data) else {}
            part = data[offset : offset + FILE_RANGE_BYTES]
            upload_file_part(
                self.client, part, start=self.start, partition=self.partition, offset=offset, **last
            )
        return self

    def record(self, **claims):
        fields = {
            "rows": len(GOOD),
            "columns": list(GOOD),
            "partition": self.partition,
            **self.fields,
            **claims,
        }
        return self.client.record_materialization(
            MaterializationRequest(self.intent, self.start, self.asset, **fields)
        )
