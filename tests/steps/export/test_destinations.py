"""Tests that an upload replaces a local, S3, or SFTP file completely or not at all, against servers on loopback."""

import contextlib
import hashlib
import io
import os
import random
import signal
import socket
import stat
import subprocess
import sys
import threading
import traceback
import zlib
from pathlib import Path

import fsspec
import paramiko
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.protocol.errors import ConfigError
from comity.steps.export import destinations
from comity.steps.export.destinations import (
    CHUNK_BYTES,
    PART_BYTES,
    CommitUnknownError,
    RenameFailedError,
    UploadedFile,
    require_reachable,
    upload_file,
)
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.sftp import connect_sftp
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.storage.interfaces import FileError, FileMissingError
from export_destinations import PREVIOUS, isolate_credentials, open_destination, set_variables
from sftp_server import create_ssh_key

pytestmark = pytest.mark.slow_file

SMALL = b"id,ward\n1,north\n"
LARGE_BYTES = PART_BYTES + 2 * CHUNK_BYTES
UNCHANGED = {"vendor.csv": PREVIOUS}
KINDS = [pytest.param("local", marks=pytest.mark.quick), "s3", "sftp"]
KILLED_UPLOAD = """
import hashlib, io, os, signal, sys
from comity.steps.export.destinations import FileUrl, upload_file

def kill_at_the_end(size):
    if size == len(data):
        os.kill(os.getpid(), int(sys.argv[3]))

# An earlier test may have left the signal ignored, which a child inherits.
signal.signal(signal.SIGTERM, signal.SIG_DFL)
data = bytes(int(sys.argv[2]))
upload_file(io.BytesIO(data), hashlib.sha256(data).hexdigest(), FileUrl.parse(sys.argv[1]), kill_at_the_end)
"""


def upload(url, data=SMALL, on_progress=lambda _: None, digest=None, **options):
    return upload_file(
        io.BytesIO(data),
        digest or hashlib.sha256(data).hexdigest(),
        FileUrl.parse(url),
        on_progress,
        **options,
    )


def assert_fails_cleanly(destination, data=SMALL, **options):
    with pytest.raises(FileError) as raised:
        upload(destination.url, data, **options)
    assert not isinstance(raised.value, CommitUnknownError)
    assert destination.read_all() == UNCHANGED
    assert not destination.list_s3_uploads()
    assert destination.server is None or "Accepted" in destination.server.log.read_text()


@pytest.fixture
def destination(kind, tmp_path):
    with open_destination(kind, tmp_path) as opened:
        yield opened


@pytest.mark.parametrize("kind", KINDS)
def test_upload_replaces_the_file_and_leaves_nothing_else(destination):
    require_reachable(FileUrl.parse(destination.url))
    assert destination.read_all() == UNCHANGED

    for size in (0, 1, PART_BYTES, LARGE_BYTES + 1):
        data = random.Random(size).randbytes(size)
        progress = [0]
        assert upload(destination.url, data, progress.append) == UploadedFile(
            hashlib.sha256(data).hexdigest(), size
        )
        assert destination.read_all() == {"vendor.csv": data}
        assert progress[-1] == size


@pytest.mark.parametrize("kind", KINDS)
def test_gzip_is_one_member_without_a_name_or_time(destination):
    data = SMALL * 100_000

    result = upload(f"{destination.url}.gz", data)

    stored = destination.read_all()["vendor.csv.gz"]
    assert result == UploadedFile(hashlib.sha256(stored).hexdigest(), len(stored))
    assert stored[3:8] == bytes(5)
    member = zlib.decompressobj(31)
    assert (member.decompress(stored), member.eof, member.unused_data) == (data, True, b"")


@pytest.mark.parametrize("kind", KINDS)
def test_wrong_hash_or_interrupt_keeps_the_previous_file(destination):
    def interrupt(size):
        if size > PART_BYTES:
            raise KeyboardInterrupt

    for size in (0, 1, PART_BYTES):
        assert_fails_cleanly(destination, bytes(size), digest="0" * 64)
    with pytest.raises(FileError):
        upload(f"{destination.url}.gz", digest="0" * 64)
    with pytest.raises(KeyboardInterrupt):
        upload(destination.url, bytes(LARGE_BYTES), interrupt)

    assert destination.read_all() == UNCHANGED
    assert not destination.list_s3_uploads()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("size", [1, LARGE_BYTES])
def test_refusal_before_the_commit_removes_the_upload(destination, size):
    data = bytes(size)
    progress = []

    def refuse():
        raise StepRefused("refused")

    digest = hashlib.sha256(data).hexdigest()
    arrivals = []
    with pytest.raises(StepRefused):
        upload_file(
            io.BytesIO(data), digest, FileUrl.parse(destination.url), progress.append, refuse, arrivals.append
        )

    assert arrivals == [destination.url.startswith("sftp:")]
    assert (progress[-1], destination.read_all()) == (size, UNCHANGED)
    assert not destination.list_s3_uploads()


@pytest.mark.parametrize("kind", ["local", "s3", "sftp"])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["kill", "term"])
def test_killed_upload_keeps_the_previous_file_and_the_next_run_cleans_up(kind, destination, number):
    command = [sys.executable, "-P", "-c", KILLED_UPLOAD, destination.url, str(LARGE_BYTES), str(int(number))]

    assert subprocess.run(command, check=False).returncode == -number

    files = destination.read_all()
    assert files.pop("vendor.csv") == PREVIOUS
    assert len(destination.list_s3_uploads() if kind == "s3" else files) == 1
    assert all(name.startswith(".") and "csv" not in name for name in files)
    upload(destination.url)
    assert destination.read_all() == {"vendor.csv": SMALL}


@pytest.mark.parametrize("kind", KINDS)
def test_overlapping_uploads_both_succeed(destination):
    data = bytes(LARGE_BYTES)

    def upload_another(size):
        if size == len(data):
            upload(destination.url)
            assert destination.read_all()["vendor.csv"] == SMALL

    upload(destination.url, data, upload_another)

    assert destination.read_all() == {"vendor.csv": data}


@pytest.mark.parametrize("kind", [KINDS[0], "sftp"])
def test_temporary_file_of_another_machine_is_removed_only_when_old(destination):
    folder = Path(FileUrl.parse(destination.url).path).parent
    old, recent = (f".comity-{'0' * 16}-999999999-{digit * 8}.part" for digit in "01")
    for name in (old, recent, ".other.part"):
        (folder / name).touch()
    for name in (old, ".other.part"):
        os.utime(folder / name, (0, 0))

    upload(destination.url)

    assert set(destination.read_all()) == {"vendor.csv", recent, ".other.part"}


@pytest.mark.parametrize("kind", [KINDS[0], "sftp"])
def test_replaced_file_keeps_its_mode_and_a_new_file_follows_the_umask(destination):
    path = Path(FileUrl.parse(destination.url).path)
    usual_mode = stat.S_IMODE(path.stat().st_mode)
    path.chmod(0o460)

    upload(destination.url)
    upload(f"{destination.base}/new.csv")

    assert stat.S_IMODE(path.stat().st_mode) == 0o460
    assert stat.S_IMODE(path.with_name("new.csv").stat().st_mode) == usual_mode


@pytest.mark.quick
@pytest.mark.parametrize("name", ["missing/a.csv", "link.csv", "folder.csv", "pipe.csv", "recorded.csv"])
def test_unsuitable_local_path_is_refused(tmp_path, name):
    (tmp_path / "link.csv").symlink_to("target.csv")
    (tmp_path / "folder.csv").mkdir()
    os.mkfifo(tmp_path / "pipe.csv")
    (tmp_path / "recorded.csv.comity").touch()
    before = set(tmp_path.iterdir())

    with pytest.raises(ConfigError):
        require_reachable(FileUrl.parse(str(tmp_path / name)))
    with pytest.raises(ConfigError):
        upload(str(tmp_path / name))

    assert set(tmp_path.iterdir()) == before


@pytest.mark.quick
def test_store_without_an_atomic_upload_is_refused():
    with pytest.raises(ConfigError):
        FileUrl.parse("ftp://vendor.example/a.csv")


@pytest.mark.parametrize("kind", ["s3", "sftp"])
def test_missing_bucket_or_directory_and_closed_port_are_found_early(destination):
    with pytest.raises(FileError):
        require_reachable(FileUrl.parse(f"{destination.base}-missing/vendor.csv"))
    destination.relay.close()
    with pytest.raises(FileError):
        require_reachable(FileUrl.parse(destination.url))


# paramiko's thread for read-ahead fails with a traceback of its own when the connection is lost.
@pytest.mark.filterwarnings("ignore:.*_prefetch_thread:pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("kind", ["s3", "sftp"])
def test_remote_source_is_seekable_and_a_lost_connection_is_a_file_error(destination):
    table = pa.table({"value": [random.Random(row).randbytes(1000) for row in range(7000)]})
    stored = io.BytesIO()
    pq.write_table(table, stored, row_group_size=1000)
    url = FileUrl.parse(f"{destination.base}/source.parquet")
    upload(url.address, stored.getvalue())

    with url.open_for_reading() as file:
        assert pq.ParquetFile(file).read() == table
        file.seek(0)
        assert (file.read(), file.read(1)) == (stored.getvalue(), b"")
    with pytest.raises(FileMissingError), url.with_suffix_added(".comity").open_for_reading():
        pass
    with url.open_for_reading() as file:
        destination.relay.close()
        with pytest.raises(FileError):
            file.read()
    for thread in threading.enumerate():
        if "_prefetch_thread" in thread.name:
            thread.join()


@pytest.mark.parametrize("kind", ["s3", "sftp"])
@pytest.mark.parametrize("limit", [0, 2 * CHUNK_BYTES])
def test_stalled_server_times_out(destination, monkeypatch, limit):
    set_variables(monkeypatch, {"FSSPEC_SFTP_TIMEOUT": "2"})
    monkeypatch.setattr(destinations, "S3_REQUEST_MAX_S", 2)
    monkeypatch.setattr(destinations, "CLEANUP_MAX_S", 0.1)
    destination.relay.limit = limit

    with pytest.raises(FileError) as raised:
        upload(destination.url, bytes(LARGE_BYTES))

    assert not isinstance(raised.value, CommitUnknownError)
    assert destination.read_all()["vendor.csv"] == PREVIOUS


@pytest.mark.parametrize("kind", ["s3", "sftp"])
def test_interrupt_in_the_middle_of_a_request_removes_the_upload(destination):
    def interrupt_when_stalled():
        if destination.relay.stalled.wait(60):
            destination.relay.limit = float("inf")
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    destination.relay.limit = 2 * CHUNK_BYTES
    threading.Thread(target=interrupt_when_stalled, daemon=True).start()
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            upload(destination.url, bytes(LARGE_BYTES))
    finally:
        signal.signal(signal.SIGINT, previous_handler)

    assert destination.read_all() == UNCHANGED
    assert not destination.list_s3_uploads()


def test_s3_upload_needs_no_permission_to_list_and_applies_configured_options(tmp_path, monkeypatch):
    queries = []

    def deny_listing(query):
        queries.append(set(query))
        return 403 if "list-type" in query else None

    with (
        open_destination("s3", tmp_path, refusal=deny_listing) as destination,
        monkeypatch.context() as patch,
    ):
        options = '{"ServerSideEncryption": "AES256", "ChecksumAlgorithm": "SHA256"}'
        set_variables(patch, {"FSSPEC_S3_S3_ADDITIONAL_KWARGS": options})
        url = FileUrl.parse(destination.url)
        require_reachable(url)
        queries.clear()
        upload(destination.url, bytes(LARGE_BYTES))

        assert queries == [{"uploads"}, *[{"uploadId", "partNumber"}] * 2, {"uploadId"}]
        with url.connect() as files:
            assert files.call_s3("head_object", Bucket="outbound", Key="vendor.csv")["ServerSideEncryption"]


def test_s3_check_lists_the_directory_and_every_checksum_is_passed_on(tmp_path, monkeypatch):
    call_s3 = destinations._call_s3
    calls = {}

    def record_call(filesystem, url, method, **arguments):
        calls[method] = arguments
        response = call_s3(filesystem, url, method, **arguments)
        # The test server doesn't return this checksum, which S3 does if it is configured.
        return {**response, "ChecksumCRC32C": "AAAAAA=="} if method == "upload_part" else response

    monkeypatch.setattr(destinations, "_call_s3", record_call)
    with open_destination("s3", tmp_path) as destination:
        for name, prefix in (("vendor.csv", ""), ("daily/vendor.csv", "daily/")):
            require_reachable(FileUrl.parse(f"{destination.base}/{name}"))
            assert calls["list_objects_v2"]["Prefix"] == prefix
        upload(destination.url, bytes(LARGE_BYTES))

    parts = calls["complete_multipart_upload"]["MultipartUpload"]["Parts"]
    assert [part["ChecksumCRC32C"] for part in parts] == ["AAAAAA=="] * 2


def test_rejected_s3_part_aborts_the_upload(tmp_path):
    def reject_second_part(query):
        return 403 if query.get("partNumber") == "2" else None

    with open_destination("s3", tmp_path, refusal=reject_second_part) as destination:
        assert_fails_cleanly(destination, bytes(LARGE_BYTES))


def test_s3_commit_is_unknown_if_unanswered_but_not_if_denied(tmp_path):
    statuses = []
    with open_destination(
        "s3", tmp_path, refusal=lambda _: statuses.pop() if statuses else None
    ) as destination:
        statuses.append(403)
        assert_fails_cleanly(destination)
        with pytest.raises(CommitUnknownError):
            upload(destination.url, on_progress=lambda _: destination.relay.close())


@pytest.mark.parametrize("kind", ["sftp"])
def test_sftp_commit_is_unknown_if_its_response_is_lost(destination, monkeypatch):
    rename = paramiko.SFTPClient.posix_rename

    def rename_and_disconnect(client, *paths):
        rename(client, *paths)
        destination.relay.reset()
        client.stat(".")

    monkeypatch.setattr(paramiko.SFTPClient, "posix_rename", rename_and_disconnect)

    with pytest.raises(CommitUnknownError):
        upload(destination.url)

    assert destination.read_all() == {"vendor.csv": SMALL}


def test_sftp_server_without_posix_rename_accepts_only_new_names(tmp_path):
    with open_destination("sftp", tmp_path, denied_requests="posix-rename") as destination:
        assert_fails_cleanly(destination)
        upload(f"{destination.base}/new.csv")

        assert destination.read_all() == UNCHANGED | {"new.csv": SMALL}


def test_failed_rename_names_the_temporary_file_and_a_direct_upload_succeeds(tmp_path):
    with open_destination("sftp", tmp_path, denied_requests="rename,posix-rename,remove") as destination:
        with pytest.raises(RenameFailedError) as raised:
            upload(destination.url)
        (left,) = destination.read_all().keys() - UNCHANGED.keys()
        assert left in str(raised.value)
        assert "posix-rename" not in str(raised.value)

        (destination.server.folder / "vendor.csv").chmod(0o666)
        upload(destination.url, is_direct=True)
        assert destination.read_all() == {"vendor.csv": SMALL, left: SMALL}


@pytest.mark.parametrize("kind", ["sftp"])
def test_user_is_told_about_a_temporary_file_that_the_server_has_collected(destination, tmp_path, caplog):
    def collect(_=None):
        (path,) = destination.server.folder.glob(".comity-*")
        collected.append(path.name)
        path.rename(tmp_path / path.name)

    def collect_and_refuse():
        collect()
        raise StepRefused("The policy has changed.", [])

    collected = []
    with pytest.raises(RenameFailedError) as raised:
        upload(destination.url, before_commit=collect)
    assert collected[0] in str(raised.value)
    with pytest.raises(FileError) as raised:
        upload(destination.url, before_commit=collect_and_refuse)
    assert collected[1] in str(raised.value)
    with pytest.raises(FileError):
        upload(destination.url, on_progress=collect, digest="0" * 64)
    assert collected[2] in caplog.text


@pytest.mark.parametrize("kind", ["sftp"])
def test_direct_upload_is_checked_before_its_first_byte_and_removed_if_it_fails(destination):
    def refuse(_=None):
        raise StepRefused("Stop.", [])

    (destination.server.folder / "vendor.csv").chmod(0o666)
    for options in ({"digest": "0" * 64}, {"before_commit": refuse}):
        with pytest.raises((FileError, StepRefused)):
            upload(destination.url, is_direct=True, **options)
        assert destination.read_all() == UNCHANGED

    with pytest.raises(StepRefused):
        upload(destination.url, bytes(2 * CHUNK_BYTES), on_progress=refuse, is_direct=True)
    assert destination.read_all() == {}


@pytest.mark.parametrize("kind", ["sftp"])
def test_another_file_with_a_latin_1_name_is_ignored(destination):
    (destination.server.folder / os.fsdecode(b"M\xe4rz.csv")).touch()
    upload(destination.url)
    assert destination.read_all()["vendor.csv"] == SMALL


@pytest.mark.parametrize("kind", ["local", "sftp"])
def test_existing_directory_is_not_a_destination(destination):
    with pytest.raises(ConfigError):
        require_reachable(FileUrl.parse(destination.base))


@pytest.mark.parametrize("kind", ["sftp"])
def test_any_listed_host_key_is_accepted(destination, tmp_path):
    known_hosts = tmp_path / "home/.ssh/known_hosts"
    name, _, key = known_hosts.read_text().strip().partition(" ")
    next_key = create_ssh_key(tmp_path / "next")
    for host in (name, paramiko.HostKeys.hash_host(name)):
        for first, second in ((key, next_key), (next_key, key)):
            known_hosts.write_text(f"{host} {first}\n{host} {second}\n")
            upload(destination.url)

    known_hosts.write_text(f"another.example {key}\n127.0.0.1 {key}\n{name} {next_key}\n")
    with pytest.raises(ConfigError):
        upload(destination.url)


def test_server_with_several_key_types_is_asked_for_the_known_one(tmp_path, monkeypatch):
    isolate_credentials(monkeypatch, tmp_path)
    keys = [paramiko.ECDSAKey.generate(), paramiko.RSAKey.generate(2048)]

    def serve(listener):
        transport = paramiko.Transport(listener.accept()[0])
        for key in keys:
            transport.add_server_key(key)
        transport.start_server(server=paramiko.ServerInterface())

    for key in keys:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            line = f"[127.0.0.1]:{port} {key.get_name()} {key.get_base64()}"
            (tmp_path / ".ssh/known_hosts").write_text(line)
            threading.Thread(target=serve, args=[listener], daemon=True).start()
            # The server accepts no login, which is attempted only after its key has been verified.
            options = {"hostname": "127.0.0.1", "port": port, "username": "shop", "password": "made-up"}
            with pytest.raises(paramiko.AuthenticationException), connect_sftp(options):
                pass


@pytest.mark.parametrize("denied_requests", ["write", "close"])
def test_rejected_sftp_write_is_not_committed(tmp_path, denied_requests):
    with open_destination("sftp", tmp_path, denied_requests=denied_requests) as destination:
        assert_fails_cleanly(destination)


def test_sftp_upload_needs_only_write_and_rename(tmp_path):
    denied_requests = "opendir,stat,lstat,fstat,setstat,fsetstat,read,remove"
    with open_destination("sftp", tmp_path, denied_requests=denied_requests) as destination:
        url = f"sftp://{FileUrl.parse(destination.url).authority}/~/vendor.csv"
        require_reachable(FileUrl.parse(url))
        upload(url)

        assert destination.read_all() == {"vendor.csv": SMALL}


@pytest.mark.parametrize("kind", ["sftp"])
def test_host_key_must_be_known_and_the_suggested_command_adds_it(destination, tmp_path, monkeypatch):
    set_variables(monkeypatch, {"FSSPEC_SFTP_HOST_KEY_POLICY": "auto_add"})
    known_hosts = tmp_path / "home/.ssh/known_hosts"
    name, _, key = known_hosts.read_text().strip().partition(" ")
    other_key = create_ssh_key(tmp_path / "other")

    for content in (
        f"{name} {other_key}\n",
        f"{name} {key}\n@revoked * {key}\n",
        f"#old,{name} {key}\n",
        f"@cert-authority * {other_key}\ninvalid line here\nanother.example {key}",
    ):
        known_hosts.write_text(content)
        with pytest.raises(ConfigError) as raised:
            upload(destination.url)
    assert "Accepted" not in destination.server.log.read_text()

    subprocess.run(["sh", "-c", raised.value.command], check=True)
    upload(destination.url)
    assert destination.read_all() == {"vendor.csv": SMALL}


@pytest.mark.parametrize("kind", ["sftp"])
def test_rejected_password_is_not_shown_or_logged(destination, monkeypatch, caplog):
    password = "hunter2"
    monkeypatch.delenv("FSSPEC_SFTP_KEY_FILENAME")
    set_variables(monkeypatch, {})
    caplog.set_level("DEBUG")

    with pytest.raises(FileError) as raised:
        require_reachable(FileUrl.parse(destination.url.replace("@", f":{password}@")))

    assert password not in "".join(traceback.format_exception(raised.value)) + caplog.text


def test_other_object_store_receives_only_a_verified_file(monkeypatch):
    """Use fsspec's in-memory driver, since the drivers for Google Cloud Storage and Azure aren't installed."""
    store = fsspec.filesystem("memory")
    monkeypatch.setattr(FileUrl, "connect", lambda _: contextlib.nullcontext(store))
    url = FileUrl("gs", "outbound", "/vendor.csv")
    upload_file(io.BytesIO(SMALL), hashlib.sha256(SMALL).hexdigest(), url, lambda _: None)
    with pytest.raises(FileError):
        upload_file(io.BytesIO(b"other"), hashlib.sha256(SMALL).hexdigest(), url, lambda _: None)

    assert store.cat("outbound/vendor.csv") == SMALL
    store.rm("outbound", recursive=True)
