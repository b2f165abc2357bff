"""Tests `comity verify --data` on honest exports, altered files, and the records of a dishonest writer."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import subprocess
import sys
import tarfile
import threading
import zipfile
import zlib
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest

import comity
import simulated_windows
from comity.node.cli.provenance import verify_table
from comity.node.client import CodedReason, DiscardRequest, MaterializationRequest, NodeError, StartRequest
from comity.node.client.file_layout import LAYOUT_MEDIA_TYPE
from comity.steps.share_checks.file_checks import run_check_job
from comity.steps.tables.formats import MEDIA_TYPES
from command_line import run_comity
from direct_uploads import ADDRESS, EXPORT, GOOD, DirectWrite, build_bad_files, to_csv, to_parquet
from script_clinic import run_copy_step, run_source_step
from study_coalitions import INSTITUTE, NORTH, build_asset_rule, build_policy_toml, run_study_harness
from system_tools import TOOL_TIMEOUT_S
from transcripts import iter_page_steps

pytestmark = pytest.mark.slow

NAN = float("nan")
TEXTS = ["01067", "NA", "", None, 'a "b", c\nd', " Łódź "]
MOMENTS = [datetime(1984, 12, 31, 23, 59, tzinfo=UTC), None]
NUMBERS = {
    "integers": [47, -1, None, 2**62],
    "floats": [47.5, -0.0, None, NAN, 1e22, -1e-7],
    "decimals": [Decimal("47.50"), None, Decimal("-0.01")],
    "numeric text": ["47", "", None, "1e3"],
}
SETTINGS = {
    "hidden": ('mask = { x = "not, shown" }', {"text": TEXTS}),
    "named_na": ('mask = { x = "NA" }', {"text": TEXTS}),
    "zero": ("mask = { x = 0 }", NUMBERS),
    "cleared": ('mask = ["x"]', {"text": TEXTS, "times": MOMENTS, "flags": [True, None], **NUMBERS}),
    "pseudonym": ('pseudonymize = ["x"]', {"text": TEXTS, "integers": [7, None]}),
    "year": ('generalize = { x = "year" }', {"times": MOMENTS, "dates": [date(984, 3, 12), None]}),
    "month": ('generalize = { x = "month" }', {"times": MOMENTS, "text": ["1984-03-12", "", None]}),
    "first": ("generalize = { x = { first = 2 } }", {"text": TEXTS}),
    "step": ("generalize = { x = { step = 10 } }", NUMBERS),
    "flag": (
        'without_flagged = ["x"]',
        {
            "flags": [True, False, None],
            "floats": [0.0, -0.0, NAN, 1.0, None],
            "decimals": [Decimal("0.00"), Decimal("0E-9"), None],
            "text": ["No", "", None, "y"],
        },
    ),
    "group": (
        'min_group = { by = ["x"], size = 2 }',
        {"text": TEXTS * 2 + ["alone"], "floats": [1.5, NAN, None] * 2 + [0.0, -0.0]},
    ),
    "count": ("min_count = { x = 3 }", {name: NUMBERS[name] for name in ("integers", "floats", "decimals")}),
}
"""Each setting for the column `x`, with samples of the types that it accepts."""
ENTRIES = {
    "*/released": EXPORT,
    "*/sent": EXPORT,
    "*/bare": 'outgoing\nkeep = ["ward", "days"]',
    "*/contacts": 'outgoing\nkeep = ["ward", "a", "b"]\nkeep_personal = ["a"]\nplain = ["b"]',
    "*/everything": 'outgoing\nkeep = ["*"]\npseudonymize = ["id"]',
    "*/opted": (
        'outgoing\nkeep = ["ward"]\nwithout_listed = { id = "opt_outs" }\nwithout_flagged = ["refused"]\n'
        'min_group = { by = ["ward", "days"], size = 1 }'
    ),
    "*/joint": 'outgoing\nkeep = ["ward", "days", "name", "id"]\npseudonymize = ["name"]',
    **{f"*/{name}": f'outgoing\nkeep = ["x", "y"]\n{line}' for name, (line, _) in SETTINGS.items()},
    "*/names": 'internal\ncolumns = { name = "identifier", ward = "plain" }',
    "*/people": 'internal\ncolumns = { name = "identifier", secret = "personal", ward = "plain" }',
    "*/twice": 'outgoing\nkeep = ["*"]\npseudonymize = ["class:identifier"]',
    "*/classed": "released",
    "*/**": "internal",
}
JOINT_ENTRIES = {
    "*/joint": 'outgoing\nkeep = ["ward", "name"]\nmask = { name = "hidden" }',
    "*/twice": 'outgoing\nkeep = ["*"]\nmask = { "class:identifier" = "hidden" }',
}
RULES = (
    build_asset_rule(
        "classed", '@mode("restrict") @reason("personal") @obliges("pseudonym(class=identifier)")'
    )
    + """
@id("personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "personal" && resource in DataClass::"released" };
"""
)


@dataclass
class Delivery:
    """A file and its bundle, as their recipient has them."""

    file: Path
    bundle: Path
    fingerprint: str

    @property
    def arguments(self):
        return "verify", self.bundle, "--fingerprint", self.fingerprint, "--data", self.file

    def verify(self):
        return run_comity(*self.arguments, "--json").json["data"]

    def get_rejection_code(self, status=1):
        return run_comity(*self.arguments, "--json", status=status).json["error"]["code"]


@pytest.fixture(scope="module")
def members():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("study", [north, institute], build_policy_toml(JOINT_ENTRIES))
        harness.create_coalition("home", [north], build_policy_toml(ENTRIES), RULES)
        yield north, institute


@pytest.fixture
def north(members, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(members[0].home))
    return members[0]


@pytest.fixture
def _in_process_checks(monkeypatch):
    """Run the checks of a table in the test process, which saves importing pandas for each file."""

    class FakeProcess:
        def run_job(self, job, *_):
            return run_check_job(job)

        def shut_down(self):
            pass

    monkeypatch.setattr(verify_table, "create_file_check_process", FakeProcess)


def deliver(north, record, file):
    fetched = north.bridge.fetch_version_bundle(record)
    Path("export.bundle").write_bytes(fetched.bundle)
    return Delivery(Path(file), Path("export.bundle"), fetched.fingerprint)


def export(north, asset, table=GOOD, file="export.csv"):
    step = run_source_step(comity.Asset(asset, file=file), table, purpose="study")
    return deliver(north, step.versions[0].record, file)


def forge_delivery(north, data, asset="released", *inputs, **claims):
    """Record any bytes under a real permit, as a writer that bypasses Comity's client can."""
    intent = north.step(asset, *inputs).intent
    start = north.bridge.start_output(StartRequest(intent, asset)).start
    media_type = MEDIA_TYPES["parquet" if data.endswith(b"PAR1") else "csv"]
    fields = {"rows": len(GOOD), "columns": list(GOOD), "media_type": media_type, **claims}
    request = MaterializationRequest(
        intent, start, asset, hashlib.sha256(data).hexdigest(), len(data), **fields
    )
    Path("forged").write_bytes(data)
    return deliver(north, north.bridge.record_materialization(request).actuation, "forged")


def test_documented_command_prints_documented_output(north):
    page = (Path(__file__).parents[3] / "docs/verify.md").read_text()
    section = page.partition("## Verify a file that you received\n")[2].partition("\n## ")[0]
    (example,) = iter_page_steps(section.replace("shop.example/exports/vendor", "north.example/released"))
    delivery = export(north, "released", file="vendor.csv")
    delivery.bundle.rename("vendor.bundle")
    arguments = example.command.replace("FINGERPRINT", delivery.fingerprint).split()[1:]
    example.assert_output_matches(run_comity(*arguments).output)


def test_output_no_longer_attributes_checked_facts_to_writer(north):
    delivery = export(north, "released", GOOD.assign(name="Ann", id=["1", "2"], email=ADDRESS))
    before, after = (
        run_comity(*arguments, "--json").json for arguments in (delivery.arguments[:-2], delivery.arguments)
    )
    data = after.pop("data")
    assert list(data["checked"]) == ["sha256", "columns", "rows", "masks"]
    assert list(data["not_checked"]) == ["pseudonym_key", "values", "current"]
    assert set(before.pop("writer_claims")) - set(after.pop("writer_claims")) == {"sha256", "columns"}
    assert before == after
    output = run_comity(*delivery.arguments, "--verbose").output
    claims = [line for line in output.splitlines() if "According to" in line]
    assert ["withheld" in line for line in claims] == [True]


@pytest.mark.usefixtures("_in_process_checks")
@pytest.mark.parametrize("file", ["export.csv", "export.parquet"])
@pytest.mark.parametrize("asset", SETTINGS)
def test_every_setting_passes_on_every_type(north, asset, file):
    failures = []
    for name, values in SETTINGS[asset][1].items():
        table = pa.table({"x": values, "y": range(len(values))})
        for shape in (table, table.select(["x"]), table.slice(0, 0)):
            try:
                delivery = export(north, asset, shape, file)
            except comity.WriteRefused:
                # A step can't write a masked null to a CSV file with only one column.
                assert (file, shape.num_columns) == ("export.csv", 1)
                continue
            result = run_comity(*delivery.arguments, "--json", status=None).json
            if not {"masks", "filters"} & set(result.get("data", {}).get("checked", ())):
                failures.append((name, shape.shape, result.get("error"), Path(file).read_bytes()[:200]))
    assert not failures, str(failures)


@pytest.mark.usefixtures("_in_process_checks")
@pytest.mark.parametrize("file", ["export.csv", "export.parquet"])
def test_exempt_values_wildcards_and_empty_tables_pass(north, file):
    contacts = GOOD[["ward"]].assign(a=ADDRESS, b=ADDRESS)
    for asset, table in (("contacts", contacts), ("everything", GOOD), ("released", pa.table({}))):
        assert "columns" in export(north, asset, table, f"{asset}-{file}").verify()["checked"]


@pytest.mark.usefixtures("_in_process_checks")
@pytest.mark.parametrize(
    "asset", ["hidden", "cleared", "pseudonym", "year", "first", "step", "flag", "group", "count"]
)
def test_csv_from_a_command_passes(north, asset):
    Path("export.toml").write_text(
        f'step = "export"\npurpose = "study"\n[outputs.out]\nasset = "{asset}"\nfile = "export.csv"\nformat = "csv"'
    )
    verified = 0
    failures = []
    for text in (
        "x,y,z\n1984,1,a\n1984,2,b\n0,3,c\nNA,4,d\nNA,4,d\n,5,e\n",
        "x,y\r\nNA,1\r\nNULL,2\r\n\\N,3",
        "x,y\n1984,1\n1984,2\nNA,3\n",
        '\ufeff"x";"y"\n"1984";"1"\n"";"2"\n"NA";"3"\n',
        "x,z\n1984,a\n,b\n,c\n",
        "x,y\n",
    ):
        Path("source.csv").write_bytes(text.encode())
        command = ("exec", "--intent", "export.toml", "--", "sh", "-c", 'cp source.csv "$COMITY_OUTPUT_OUT"')
        if run_comity(*command[:1], "--home", north.home, *command[1:], status=None).status == 0:
            delivery = deliver(north, north.get_latest_version(asset, "home")["actuation"], "export.csv")
            result = run_comity(*delivery.arguments, status=None)
            failures += [(Path("export.csv").read_bytes(), result.errors)] * result.status
            verified += 1
    assert not failures, str(failures)
    assert verified


@pytest.mark.usefixtures("_in_process_checks")
def test_contact_data_is_not_a_violation_because_it_may_be_harmless(north):
    assert "values" in forge_delivery(north, to_csv(GOOD.assign(ward=ADDRESS))).verify()["not_checked"]


@pytest.mark.usefixtures("_in_process_checks")
def test_lists_and_filters_on_withheld_columns_are_reported_as_unchecked(north):
    run_source_step(comity.Asset("opt_outs", subject="id"), pa.table({"id": ["1"]}), purpose="study")
    data = export(north, "opted", GOOD.assign(id=["1", "2"], refused=False)).verify()
    assert list(data["checked"]) == ["sha256", "columns", "rows"]
    assert {"lists", "other_filters"} <= set(data["not_checked"])


@pytest.mark.usefixtures("_in_process_checks")
def test_jointly_governed_export_passes_with_either_bundle_and_hides_partners(north, members):
    delivery = export(north, "joint", GOOD.assign(name="Ann"))
    assert "masks" in delivery.verify()["checked"]
    shared = north.get_latest_version("joint", "study")["actuation"]
    fetched = north.bridge.fetch_version_bundle(shared)
    assert (fetched.coalition_name, fetched.partners) == ("home", [])
    assert INSTITUTE.encode() not in fetched.bundle

    delivery.bundle.write_bytes(north.reader("study").export_bundle(shared))
    delivery.fingerprint = north.comity("coalition", "show", "--coalition", "study")["fingerprint"]
    assert "masks" in delivery.verify()["checked"]
    members[1].reader().get_lineage(shared)
    with pytest.raises(NodeError) as raised:
        members[1].bridge.fetch_version_bundle(shared)
    assert raised.value.code == "not_found"


@pytest.mark.usefixtures("_in_process_checks")
def test_classes_apply_to_output_without_declared_columns(north):
    run_source_step(
        "people", pd.DataFrame({"name": ["Ann"], "secret": ["s"], "ward": ["east"]}), purpose="study"
    )
    for file in ("classed.csv", "classed.parquet"):
        step = run_copy_step("people", comity.Asset("classed", file=file), purpose="study")
        assert "masks" in deliver(north, step.versions[0].record, file).verify()["checked"]
    for frame, code in (
        (GOOD.assign(secret_x="s"), "staged_column_not_permitted"),
        (GOOD, "staged_values_not_permitted"),
    ):
        assert forge_delivery(north, to_csv(frame), "classed", "people").get_rejection_code() == code


def test_mask_of_an_absent_column_is_not_reported_as_checked():
    report = verify_table.DataReport("vendor.csv")

    verify_table._report_obligations(
        [CodedReason("fixed", {"columns": "email", "value": "hidden"})], ["id"], report
    )

    assert not report.checked


@pytest.mark.usefixtures("_in_process_checks")
def test_stricter_class_mask_needs_bundle_of_its_coalition(north):
    run_source_step("names", pd.DataFrame({"name": ["Ann", "Bo"], "ward": "east"}), purpose="study")
    step = run_copy_step("names", comity.Asset("twice", file="twice.csv"), purpose="study")
    delivery = deliver(north, step.versions[0].record, "twice.csv")
    assert run_comity(*delivery.arguments, "--json", status=1).json["error"]["hint"]
    delivery.bundle.write_bytes(north.reader("study").export_bundle("twice"))
    delivery.fingerprint = north.comity("coalition", "show", "--coalition", "study")["fingerprint"]
    assert "masks" in delivery.verify()["checked"]


@pytest.mark.usefixtures("_in_process_checks")
def test_file_that_violates_permit_fails_although_its_digest_matches(north):
    for name, (data, code, is_found) in build_bad_files().items():
        if is_found:
            assert (name, forge_delivery(north, data).get_rejection_code()) == (name, code)
    for asset, text, code in (
        ("flag", "x\nyes\nno\n", "staged_values_not_permitted"),
        ("group", "x\na\nb\n", "staged_rows_not_permitted"),
        ("count", "x\n2\n3\n", "staged_rows_not_permitted"),
        ("step", "x\n47\n40\n", "staged_values_not_permitted"),
        ("hidden", "x\nAnn\nNA\n", "staged_values_not_permitted"),
    ):
        assert forge_delivery(north, text.encode(), asset, columns=["x"]).get_rejection_code() == code


@pytest.mark.usefixtures("_in_process_checks")
def test_false_record_fails(north):
    for claims in ({"rows": 3}, {"columns": ["ward"]}, {"media_type": "text/csv"}, {"columns": []}):
        assert forge_delivery(north, to_parquet(GOOD), **claims).get_rejection_code() == "record_false"
    opaque_fields = {"columns": [], "rows": 0, "media_type": "application/octet-stream"}
    for asset in ("released", "bare"):
        delivery = forge_delivery(north, to_csv(GOOD.assign(email=ADDRESS)), asset, **opaque_fields)
        assert delivery.get_rejection_code() == "staged_column_not_permitted"


def test_file_that_is_not_a_table_has_only_its_digest_checked(north):
    data = forge_delivery(north, gzip.compress(b"a,b\n"), "raw", columns=[], rows=0).verify()
    assert (list(data["checked"]), list(data["not_checked"])) == (["sha256"], ["table", "current"])


def test_bundle_without_one_committed_file_digest_is_refused(north):
    for claims in ({"bound_by": "table"}, {"salted": True}):
        assert (
            forge_delivery(north, b"a\n", "raw", columns=["a"], **claims).get_rejection_code()
            == "data_not_comparable"
        )
    write = DirectWrite(north.bridge, "raw")
    delivery = forge_delivery(north, b"a\n1\n", "other", columns=["a"], rows=1)
    digest = hashlib.sha256(b"a\n1\n").hexdigest()
    causes = [CodedReason("not_a_table")]
    request = DiscardRequest(write.intent, write.start, "raw", digest, 4, "text/csv", causes)
    for record in (north.bridge.record_discard(request).actuation, write.intent):
        delivery.bundle.write_bytes(north.reader("home").export_bundle(record))
        assert delivery.get_rejection_code() == "data_not_comparable"


@pytest.mark.usefixtures("_in_process_checks")
def test_altered_and_padded_files_fail(north):
    delivery = export(north, "released")
    data = delivery.file.read_bytes()
    compressed_data = gzip.compress(data)
    buffer = io.BytesIO()
    with gzip.GzipFile("export.csv", "wb", fileobj=buffer) as file:
        file.write(data)
    for content, code in (
        (b"", "content_changed"),
        (data[:-1], "content_changed"),
        (data + b"\n", "content_changed"),
        (data.replace(b"4", b"5"), "content_changed"),
        (gzip.compress(data + bytes(50_000_000), 1), "content_changed"),
        (compressed_data + b"\0", "gzip_invalid"),
        (compressed_data + gzip.compress(b""), "gzip_invalid"),
        (compressed_data[:-1], "gzip_invalid"),
        (compressed_data[:2], "gzip_invalid"),
        (compressed_data[:-8] + bytes(8), "gzip_invalid"),
        (buffer.getvalue(), "gzip_invalid"),
        (
            compressed_data[:3] + b"\x10" + compressed_data[4:10] + b"note\0" + compressed_data[10:],
            "gzip_invalid",
        ),
        (
            compressed_data[:3] + b"\x04" + compressed_data[4:10] + b"\1\0x" + compressed_data[10:],
            "gzip_invalid",
        ),
        (compressed_data[:10] + b"\0\0\0\xff\xff" * 1_000 + compressed_data[10:], "gzip_invalid"),
    ):
        delivery.file.write_bytes(content)
        assert delivery.get_rejection_code() == code, content[:40]
    delivery.file.write_bytes(compressed_data)
    assert "gzip" in delivery.verify()["not_checked"]
    delivery.file.unlink()
    assert delivery.get_rejection_code(status=2) == "config_wrong"

    delivery = export(north, "released", file="export.parquet")
    delivery.file.write_bytes(gzip.compress(delivery.file.read_bytes()))
    assert delivery.get_rejection_code() == "content_changed"


@pytest.mark.usefixtures("_in_process_checks")
@pytest.mark.parametrize("level", [None, 0, 9])
def test_large_file_can_be_read_from_pipe(north, level):
    data = b"a\n" + b"1234567\n" * 400_000
    delivery = forge_delivery(north, data, "raw", columns=["a"], rows=400_000)
    os.mkfifo(pipe := Path("pipe"))
    sent = data if level is None else zlib.compress(data, level, 31)
    writer = threading.Thread(target=pipe.write_bytes, args=[sent], daemon=True)
    writer.start()
    delivery.file = pipe
    assert "rows" in delivery.verify()["checked"]
    writer.join()


def build_zip(members, method=zipfile.ZIP_DEFLATED):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as archive:
        for name, data in members.items():
            archive.writestr(name, data)
    return buffer.getvalue()


@pytest.mark.usefixtures("_in_process_checks")
def test_file_is_found_in_a_zip_file_by_its_contents(north):
    delivery = export(north, "released")
    data = delivery.file.read_bytes()
    archive = build_zip({"same_size.csv": data[::-1], "in/any\x1b.name": data})
    os.mkfifo(pipe := Path("pipe"))
    threading.Thread(target=pipe.write_bytes, args=[archive], daemon=True).start()
    delivery.file.write_bytes(archive)
    for file in (pipe, delivery.file):
        delivery.file = file
        result = delivery.verify()
        assert {"zip", "sha256", "rows", "masks"} <= result["checked"].keys()
        assert "zip" in result["not_checked"]
        assert "\x1b" not in result["checked"]["zip"]

    for content, code in (
        (build_zip({"a.csv": data[::-1], "b.csv": data + b"\n"}), "content_changed"),
        (build_zip({"a.csv": data, "A.CSV": b"other"}), "data_not_comparable"),
        (build_zip({"a.csv": data}, zipfile.ZIP_BZIP2), "data_not_comparable"),
        (archive[:-30], "data_not_comparable"),
    ):
        delivery.file.write_bytes(content)
        assert delivery.get_rejection_code() == code


def test_only_the_hash_of_a_custom_layout_is_checked(north):
    data = "Ä|1\r\n".encode("cp1252")
    delivery = forge_delivery(north, data, media_type=LAYOUT_MEDIA_TYPE)
    for content in (data, gzip.compress(data), build_zip({"a.txt": data})):
        delivery.file.write_bytes(content)
        result = delivery.verify()
        assert (result["checked"].keys() - {"zip"}, "table" in result["not_checked"]) == ({"sha256"}, True)
    delivery.file.write_bytes(data.replace(b"1", b"2"))
    assert delivery.get_rejection_code() == "content_changed"


def test_digest_is_checked_without_extras(north):
    delivery = export(north, "released")
    data = delivery.file.read_bytes()
    for content, status in ((gzip.compress(data), 0), (data + b"\n", 1), (data, 0)):
        delivery.file.write_bytes(content)
        command = [sys.executable, "-P", simulated_windows.__file__, *map(str, delivery.arguments), "--json"]
        process = subprocess.run(command, capture_output=True, timeout=TOOL_TIMEOUT_S, check=False)
        assert (process.returncode, b"Traceback" in process.stderr) == (status, False), process.stderr
    result = json.loads(process.stdout)
    assert (list(result["data"]["checked"]), "table" in result["data"]["not_checked"]) == (["sha256"], True)
    assert "columns" in result["writer_claims"]


@pytest.mark.usefixtures("_in_process_checks")
@pytest.mark.parametrize(
    ("release", "bundle", "roots", "file"),
    [
        ("9728908", "grouped.bundle", "clinic/roots.toml", "own/grouped.parquet"),
        ("ff3d8104", "export.bundle", "own-roots.toml", "clinic-tables/registry_export.parquet"),
        ("a5fcb494", "ward_export.bundle", "own-roots.toml", "clinic-tables/ward_export.parquet"),
    ],
)
def test_files_of_earlier_releases_pass(release, bundle, roots, file, tmp_path):
    with tarfile.open(Path(__file__).parents[2] / "released" / release / "study.tar.xz") as archive:
        archive.extractall(tmp_path)  # noqa: S202  a fixture
    options = ("--roots", tmp_path / roots, "--data", tmp_path / file, "--json")
    assert "columns" in run_comity("verify", tmp_path / bundle, *options).json["data"]["checked"]
    if release == "ff3d8104":
        for other in ("table-one.proof", "own-report"):
            error = run_comity("verify", tmp_path / other, *options, status=2).json["error"]
            assert "--data" in error["message"]


@pytest.mark.usefixtures("_in_process_checks")
def test_delivered_files_pass_and_their_bundles_omit_the_destination(north):
    GOOD.assign(name="Ann", id=["1", "2"], email=ADDRESS).to_csv("source.csv", index=False)
    for file in ("outbound_zq.csv", "outbound_zq.csv.gz", "outbound_zq.parquet"):
        options = ("--from", "source.csv", "--to", file, "--bundle", "sent.bundle", "--purpose", "study")
        north.comity("export", "sent", *options)
        fingerprint = north.comity("coalition", "show", "--coalition", "home")["fingerprint"]
        assert "masks" in Delivery(Path(file), Path("sent.bundle"), fingerprint).verify()["checked"]
        assert b"outbound_zq" not in Path("sent.bundle").read_bytes()
