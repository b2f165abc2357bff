"""Tests exchanges of copies for partners, where an interrupted write must leave the old or the new version."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import itertools
import os
import socket
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pytest
import s3fs
from botocore import exceptions as boto
from fsspec.asyn import sync_wrapper
from fsspec.implementations.local import LocalFileSystem

from comity.dagster_bridge import GovernedFilesIOManager
from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.exchange import bucket as buckets
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.exchange.location import Exchange, FolderExchange
from comity.steps.storage.exchange.settings import parse_shared_locations
from comity.steps.storage.interfaces import FileError
from s3_server import (
    SECRET,
    create_bucket,
    create_s3_client,
    read_all_object_versions,
    run_s3_server,
    set_versioning,
)
from sidecars import build_sidecar

NAME = "clinic-north.example/released.parquet"
LARGE = 1_000_000_000
VERSIONS = [b"", *(bytes([number]) * 40 for number in range(1, 9))]


class KilledError(Exception):
    """The process ends here: no further call is made."""


@pytest.fixture(scope="module")
def server() -> Iterator[dict[str, Any]]:
    with run_s3_server() as options:
        yield options


@pytest.fixture
def store(server: dict[str, Any], request: pytest.FixtureRequest) -> BucketExchange:
    bucket = create_bucket(server, f"bucket-{abs(hash(request.node.name))}")
    return BucketExchange(bucket.address, bucket.options)


def write(exchange: Exchange, number: int) -> None:
    exchange.write(NAME, VERSIONS[number], build_sidecar(number, VERSIONS[number]))


def read_version_number(exchange: Exchange) -> int:
    """The number of the version that a reader gets. Its sidecar vouches for it."""
    stored_version = exchange.read(NAME, LARGE)
    assert stored_version is not None
    number = VERSIONS.index(stored_version[0].data)
    assert stored_version[1] == build_sidecar(number, VERSIONS[number])
    return number


class FaultyConnection:
    """The line to the server, which is cut at one call: the call is lost, or only its answer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        original = s3fs.S3FileSystem._call_s3
        self.left = -1
        self.reaches_server = False
        self.methods = list[str]()

        async def call(files: Any, method: str, *args: Any, **kwargs: Any) -> Any:
            self.left -= 1
            if self.left == -1:
                self.methods.append(method)
            if self.left >= 0 or self.left < -LARGE or (self.left == -1 and self.reaches_server):
                response = await original(files, method, *args, **kwargs)
                if self.left != -1:
                    return response
            raise KilledError

        monkeypatch.setattr(s3fs.S3FileSystem, "_call_s3", call)
        # Uploads in pieces call this one.
        monkeypatch.setattr(s3fs.S3FileSystem, "call_s3", sync_wrapper(call))
        self.restore()

    def restore(self) -> None:
        self.left = -2 * LARGE

    def cut(self, after: int, *, reaches_server: bool) -> None:
        self.left = after
        self.reaches_server = reaches_server


def cut_at_each_call(
    store: BucketExchange, connection: FaultyConnection, versions: list[bytes], failure_modes: int
) -> None:
    """Write versions in turn, until one is written whole.

    Args:
        failure_modes: 2 if each call is lost once, and once only its answer. 1 without the latter.
    """
    is_finished = False
    attempt = 0
    store.write(NAME, versions[0], build_sidecar(1, versions[0]))
    while not is_finished:
        after, reaches_server = divmod(attempt, failure_modes)
        attempt += 1
        new = versions[attempt % len(versions)]
        before = store.read(NAME, LARGE)
        connection.cut(after, reaches_server=bool(reaches_server))
        try:
            store.write(NAME, new, build_sidecar(1 + attempt, new))
            is_finished = True
        except FileError:
            pass
        connection.restore()
        stored_version = store.read(NAME, LARGE)
        assert stored_version is not None
        assert before is not None
        assert (stored_version[0].data, stored_version[1]) in (
            (new, build_sidecar(1 + attempt, new)),
            (before[0].data, before[1]),
        )


@pytest.mark.slow
def test_interrupted_upload_leaves_old_or_new_version(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = FaultyConnection(monkeypatch)
    cut_at_each_call(store, connection, VERSIONS[1:], 2)
    assert {"get_object", "put_object"} <= set(connection.methods)
    # A repeated upload finishes it.
    write(store, 1)
    assert read_version_number(store) == 1


@pytest.mark.slow
def test_multipart_upload_is_atomic(store: BucketExchange, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buckets, "CHUNK_BYTES", 5 * 1_048_576)
    connection = FaultyConnection(monkeypatch)
    cut_at_each_call(store, connection, [bytes([number]) * 6_000_000 for number in (1, 2, 3)], 1)
    assert {"create_multipart_upload", "upload_part", "complete_multipart_upload"} <= set(connection.methods)


def test_interrupted_directory_write_leaves_matching_sidecar(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = FolderExchange(tmp_path)
    original = AssetFolder.write
    write(shared, 1)
    for last in range(4):
        calls = itertools.count()

        def write_or_fail(self: AssetFolder, path: Path, data: bytes) -> None:
            if next(calls) == last:  # noqa: B023  # it is called within this turn
                raise KilledError
            original(self, path, data)

        before = read_version_number(shared)
        with monkeypatch.context() as patch:
            patch.setattr(AssetFolder, "write", write_or_fail)
            try:
                write(shared, 2 + last)
            except KilledError:
                assert last < 3
        assert read_version_number(shared) in (before, 2 + last)
    assert read_version_number(shared) == 5
    # A reader of an earlier release finds the pair where it always was, and nothing is left over.
    assert (tmp_path / NAME).read_bytes() == VERSIONS[5]
    assert (tmp_path / f"{NAME}.comity").read_bytes() == build_sidecar(5, VERSIONS[5])


@pytest.mark.slow
def test_reader_gets_new_version_if_old_one_is_deleted_mid_read(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(store, 1)
    received = buckets._download
    later = iter((2, 3, 4))

    def receive_slowly(*args: Any) -> bytes:
        for number in later:
            write(store, number)
        return received(*args)

    monkeypatch.setattr(buckets, "_download", receive_slowly)
    assert read_version_number(store) == 4
    assert list(store.iter_copy_names()) == [NAME]
    files: Any = s3fs.S3FileSystem(use_listings_cache=False, **store.options)
    # The bytes of the version before stay, and no others.
    assert len(files.ls(f"{store.address}/{NAME}.versions")) == 2


@pytest.mark.slow
def test_listing_ignores_odd_keys_and_duplicate_directories(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [
        f"clinic-north.example/{name}.parquet" for name in ("a b", "a%20b", "a+b", "данные/partition=%D0%B9")
    ]
    for name in names:
        store.write(name, VERSIONS[1], build_sidecar(1, VERSIONS[1]))
    files: Any = s3fs.S3FileSystem(use_listings_cache=False, **store.options)
    root = store.address.removeprefix("s3://")
    for key in ("/", "//x", "/clinic-north.example/", "/clinic-north.example//y.parquet.comity", "/empty/"):
        files.call_s3("put_object", Bucket=root.partition("/")[0], Key=f"study{key}", Body=b"")
    assert sorted(store.iter_copy_names()) == names
    original = s3fs.S3FileSystem.ls

    def list_with_duplicates(self: Any, path: str, **options: Any) -> Any:
        """As other stores do it: the folder itself is listed, and each folder in it twice."""
        return [{"name": path, "type": "directory"}, *2 * original(self, path, **options)]

    monkeypatch.setattr(s3fs.S3FileSystem, "ls", list_with_duplicates)
    assert sorted(store.iter_copy_names()) == names


def test_access_denied_is_not_treated_as_missing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the right to list, a store refuses to say that an object does not exist. Azure's error is no OSError."""

    def raise_refusal(*_: Any, **__: Any) -> Any:
        raise refusal("Access Denied")

    refusal: type[Exception] = RuntimeError
    store = BucketExchange(f"file://{tmp_path}", {"auto_mkdir": True})
    monkeypatch.setattr(LocalFileSystem, "rm_file", raise_refusal)
    for number in (1, 2, 3):
        write(store, number)
    assert read_version_number(store) == 3
    refusal = PermissionError
    monkeypatch.setattr(LocalFileSystem, "cat_file", raise_refusal)
    write(store, 4)
    with pytest.raises(FileError, match=r"Cannot read .*: PermissionError: Access Denied"):
        store.read(NAME, LARGE)
    monkeypatch.setattr(LocalFileSystem, "ls", raise_refusal)
    with pytest.raises(FileError, match=r"Cannot list .*: PermissionError: Access Denied"):
        list(store.iter_copy_names())


def test_unlistable_directory_is_not_treated_as_empty(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    shared = FolderExchange(tmp_path / "shared")
    assert list(shared.iter_copy_names()) == []
    write(shared, 1)
    original = os.scandir
    errors = dict[Path, OSError]()

    def scan_or_fail(path: Path) -> Any:
        for folder, error in errors.items():
            if Path(path) == folder:
                raise type(error)(*error.args, str(path))
        return original(path)

    monkeypatch.setattr(os, "scandir", scan_or_fail)
    closed = shared.root / "clinic-south.example"
    closed.mkdir()
    errors[closed] = PermissionError(errno.EACCES, "Permission denied")
    assert list(shared.iter_copy_names()) == [NAME]
    assert f"Skipping {closed}, which cannot be listed" in caplog.text
    for folder, error in ((closed, OSError(errno.EIO, "I/O error")), (shared.root, errors[closed])):
        errors[folder] = error
        with pytest.raises(FileError, match=f"^Cannot list {folder}: {error.strerror}"):
            list(shared.iter_copy_names())


@pytest.mark.slow
def test_large_table_is_transferred_in_parts_within_size_limit(
    store: BucketExchange, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buckets, "CHUNK_BYTES", 5 * 1_048_576)
    data = bytes(range(256)) * 65_536
    store.write(NAME, data, build_sidecar(1, data))
    stored_version = store.read(NAME, len(data))
    assert stored_version is not None
    assert stored_version[0].data == data
    # Without this module, nothing could be downloaded.
    monkeypatch.setattr(buckets, "io", None)
    with pytest.raises(FileError, match=rf"is {len(data)} bytes, which exceeds `partner_bytes_max` \(1000\)"):
        store.read(NAME, 1_000)


@pytest.mark.slow
def test_transfer_keeps_only_one_copy_in_memory(tmp_path: Path) -> None:
    """The file system of this machine keeps nothing in this process, as a server in it would."""
    store = BucketExchange(f"file://{tmp_path}", {"auto_mkdir": True})
    data = bytes(64 * 1_048_576)
    vouched = build_sidecar(1, data)
    tracemalloc.start()
    try:
        store.write(NAME, data, vouched)
        assert tracemalloc.get_traced_memory()[1] < len(data) / 2
        stored_version = store.read(NAME, len(data))
        assert tracemalloc.get_traced_memory()[1] < len(data) * 1.6
    finally:
        tracemalloc.stop()
    assert stored_version is not None
    assert stored_version[0].data == data


@pytest.mark.slow
def test_error_messages_do_not_contain_secret_key(server: dict[str, Any]) -> None:
    missing = BucketExchange("s3://there-is-none/study", server)
    with pytest.raises(FileError, match="there-is-none/study, because the bucket does not exist"):
        list(missing.iter_copy_names())
    with pytest.raises(FileError, match=r"Cannot write .*: ") as raised:
        write(missing, 1)
    assert (SECRET in repr(missing), raised.value.__cause__) == (False, None)
    invalid_exchange = BucketExchange("s3://b/c", {**server, "endpoint_url": f"no address: {SECRET}"})
    with pytest.raises(FileError) as raised:
        write(invalid_exchange, 1)
    assert SECRET not in str(raised.value)
    # The address of a store that is down is no secret, and it may be the mistake.
    with socket.socket() as occupied_socket:
        occupied_socket.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{occupied_socket.getsockname()[1]}"
        with pytest.raises(FileError, match=f'Could not connect to the endpoint URL: "{address}/'):
            write(BucketExchange("s3://b/c", {**server, "endpoint_url": address}), 1)


def test_exchange_locations_and_options_are_resolved_and_validated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PASSWORD_OF_SOUTH", SECRET)
    south = "s3://for-south/study"
    board = "board.example"
    options = {"anon": False, f"{south}/": {"secret": {"env": "PASSWORD_OF_SOUTH"}}}
    shared = parse_shared_locations({"clinic-south.example": south, board: str(tmp_path)}, options)
    assert shared.get_for_member("clinic-south.example") == BucketExchange(
        south, {"anon": False, "secret": SECRET}
    )
    assert shared.get_for_member(board) == FolderExchange(tmp_path)
    monkeypatch.delenv("PASSWORD_OF_SOUTH")
    GovernedFilesIOManager(base="own", exchange=dg.EnvVar("PASSWORD_OF_SOUTH"))
    with pytest.raises(ConfigError, match=r"variable PASSWORD_OF_SOUTH is required .* not set"):
        parse_shared_locations(south, options)
    with pytest.raises(ConfigError, match=r"shared location for institute\.example\. Add one to `exchange`"):
        shared.get_for_member("institute.example")
    for invalid_setting in (
        {"south": south},
        f"s3://key:{SECRET}@bucket",
        f"s3://bucket/a?key={SECRET}",
        "s3://",
        "s4://a",
    ):
        with pytest.raises(ConfigError, match=r"^exchange") as raised:
            parse_shared_locations(invalid_setting)
        assert SECRET not in str(raised.value)


FIRST = hashlib.sha256(VERSIONS[1]).hexdigest()


def stub_s3_responses(monkeypatch: pytest.MonkeyPatch, **responses: Any) -> None:
    """Let some calls of S3 return or raise something else. Listings of versions have one entry on each page."""
    original = s3fs.S3FileSystem.call_s3

    def call(files: Any, method: str, *args: Any, **kwargs: Any) -> Any:
        if isinstance(responses.get(method), Exception):
            raise responses[method]
        kwargs |= {"MaxKeys": 1} if "Prefix" in kwargs and method == "list_object_versions" else {}
        return responses[method] if method in responses else original(files, method, *args, **kwargs)

    monkeypatch.setattr(s3fs.S3FileSystem, "call_s3", call)


@pytest.mark.slow
def test_delete_removes_object_versions_and_unfinished_uploads(store, server, monkeypatch):
    name = store.address.split("/")[2]
    set_versioning(server, name)
    for number in (1, 1, 2, 3):
        write(store, number)
    create_s3_client(server).pipe_file(f"{store.address}/{NAME}.comity.notes", b"earlier")
    create_s3_client(server).pipe_file(f"{store.address}/{NAME}.comity.notes", b"later")
    for suffix in ("", ".notes"):
        create_s3_client(server).call_s3(
            "create_multipart_upload", Bucket=name, Key=f"study/{NAME}.versions/{FIRST}{suffix}"
        )
    stub_s3_responses(monkeypatch)
    assert store.delete(NAME, [FIRST], with_sidecar=False) == [FIRST]
    assert set(read_all_object_versions(server, name)) == {
        *VERSIONS[2:4],
        build_sidecar(3, VERSIONS[3]),
        b"earlier",
        b"later",
    }
    assert [upload["Key"][-6:] for upload in create_s3_client(server).list_multipart_uploads(name)] == [
        ".notes"
    ]


def test_delete_fails_if_object_versions_may_remain(store, server, monkeypatch):
    access_error = PermissionError("Access Denied")
    write(store, 1)
    with monkeypatch.context() as patch:
        stub_s3_responses(patch, list_object_versions=access_error)
        assert store.delete(NAME, [FIRST], with_sidecar=True) == [FIRST]
    set_versioning(server, store.address.split("/")[2])
    write(store, 1)
    for responses in (
        {"list_object_versions": access_error},
        {"list_object_versions": access_error, "get_bucket_versioning": access_error},
        {"list_object_versions": {"IsTruncated": True}},
        {"delete_object": access_error},
        {"delete_object": {}},
        {"list_multipart_uploads": access_error},
    ):
        with monkeypatch.context() as patch:
            stub_s3_responses(patch, **responses)
            with pytest.raises(FileError, match=r"deletion was not recorded.*s3:DeleteObjectVersion"):
                store.delete(NAME, [FIRST], with_sidecar=True)
    assert store.read_sidecar(NAME)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "status", "is_signed"),
    [("plain", 501, True), ("plain", 405, True), ("plain", 403, False), ("fast--euw1-az1--x-s3", 400, True)],
)
def test_delete_succeeds_if_store_does_not_support_versioning(name, status, is_signed):
    def refusal(query):
        if query.keys() & {"versions", "versioning"}:
            return status
        # A directory bucket lists only whole folders.
        return 400 if "uploads" in query and name != "plain" and not query["prefix"].endswith("/") else None

    with run_s3_server(refusal) as options:
        options["config_kwargs"]["s3"] = {"disable_s3_express_session_auth": True, "addressing_style": "path"}
        bucket = create_bucket(options, name)
        store = BucketExchange(bucket.address, bucket.options)
        write(store, 1)
        with (
            contextlib.nullcontext()
            if is_signed
            else pytest.raises(FileError, match="deletion was not recorded")
        ):
            assert store.delete(NAME, [FIRST], with_sidecar=True) == [FIRST]


def build_s3_error(status: int, code: str) -> Exception:
    response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    return s3fs.errors.translate_boto_error(boto.ClientError(response, "GetObject"))


@pytest.mark.mostly_slow(9)
@pytest.mark.parametrize(
    ("error", "retryable"),
    [
        (boto.EndpointConnectionError(endpoint_url=""), True),
        (boto.ConnectionClosedError(endpoint_url=""), True),
        (TimeoutError(), True),
        (build_s3_error(503, "SlowDown"), True),
        (build_s3_error(502, "502"), True),
        (build_s3_error(403, "InvalidAccessKeyId"), False),
        (build_s3_error(404, "NoSuchBucket"), False),
        (boto.NoCredentialsError(), False),
        (boto.SSLError(endpoint_url="", error="[SSL: CERTIFICATE_VERIFY_FAILED]"), False),
    ],
)
def test_only_outages_are_retryable(error, retryable, tmp_path, monkeypatch):
    def raise_error(*_: Any) -> None:
        raise error

    monkeypatch.setattr(LocalFileSystem, "pipe_file", raise_error)
    with pytest.raises(FileError) as raised:
        write(BucketExchange(f"file://{tmp_path}", {"auto_mkdir": True}), 1)
    assert getattr(raised.value, "retryable", False) == retryable
