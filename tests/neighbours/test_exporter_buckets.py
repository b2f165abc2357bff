"""Tests docs/release-gate.md with MinIO, where the pipeline and the exporter have different storage permissions."""

import subprocess

import pytest
import s3fs

from exporter_example import (
    EMAILS_IN_WARD,
    assert_permit_applied,
    build_pipeline_script,
    read_guide,
    run_exporter_example,
)
from minio_server import build_setup_script, build_storage_variables, run_minio
from ports import find_free_ports
from s3_server import read_all_object_versions, set_versioning

pytestmark = pytest.mark.xdist_group("minio")


def test_only_exporter_writes_to_outbound_bucket(tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    # Both jobs run in this process, and must not share a client.
    monkeypatch.setattr(s3fs.S3FileSystem, "cachable", False)
    with run_minio(tmp_path, *find_free_ports(1)) as server, run_exporter_example() as example:
        subprocess.run(
            ["/bin/sh", "-ec", build_setup_script(server["endpoint_url"])], cwd=tmp_path, check=True
        )
        set_versioning(server, "outbound")
        for user, variables in example.variables.items():
            variables.update(build_storage_variables(server["endpoint_url"], user))
        example.run_as_pipeline(build_pipeline_script())
        example.export()

        for is_governed, code in ((False, "content_changed"), (True, "personal_kept")):
            example.run_as_pipeline(build_pipeline_script(EMAILS_IN_WARD, is_governed=is_governed))
            assert code in example.list_refusal_codes()
        assert example.list_refusal_codes("pipeline") == ["file_unusable"]
        write = read_guide("Check the setup", "python")
        example.run_as_pipeline(write.replace("outbound", "staging"))
        for bucket in ("outbound", "lists"):
            with pytest.raises(PermissionError):
                example.run_as_pipeline(write.replace("outbound", bucket))

        [only_version] = read_all_object_versions(server, "outbound")
        assert_permit_applied(only_version)
