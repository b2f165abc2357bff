"""Tests the pipe between Comity's processes against real processes that respond, misbehave, or exit."""

import subprocess
import sys
from contextlib import contextmanager

import msgspec
import pytest

from comity.libraries.os_utils.request_pipe import RequestPipe

LARGE_REQUEST = "x" * 1_000_000
"""A request that doesn't fit in a pipe's buffer."""


@contextmanager
def open_pipe(code, **options):
    command = [sys.executable, "-S", "-u", "-c", f"import os, pickle, signal, sys; {code}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield RequestPipe(process.stdin.fileno(), process.stdout.fileno(), **options)
        finally:
            process.kill()


def test_large_request_and_response_arrive_whole():
    with open_pipe("print(input())") as pipe:
        assert pipe.request(LARGE_REQUEST, str, 30) == LARGE_REQUEST


@pytest.mark.parametrize("response", ["pickle.dumps('a') + b'\\n'", "b'1\\n'", r"""b'"a"\n"b"\n'"""])
def test_only_one_json_value_of_the_expected_type_is_accepted(response):
    with open_pipe(f"input(); os.write(1, {response})") as pipe, pytest.raises(msgspec.DecodeError):
        pipe.request("", str, 30)


def test_response_over_the_size_limit_is_rejected():
    with open_pipe("print(input())", bytes_max=1_000) as pipe, pytest.raises(EOFError):
        pipe.request(LARGE_REQUEST * 2, str, 30)


def test_times_out_when_the_process_does_not_read_the_request():
    with open_pipe("signal.pause()") as pipe, pytest.raises(TimeoutError):
        pipe.request(LARGE_REQUEST, str, 0.05)


def test_prefix_separates_the_response_from_other_output():
    with open_pipe("os.write(1, f'before\\n> {input()}\\nafter\\n'.encode())", prefix=b"> ") as pipe:
        assert pipe.request("a", str, 30) == "a"


@pytest.mark.parametrize(("ending", "output"), [("last", ["first", "last"]), ("> [1,", ["first"])])
def test_output_is_kept_when_the_process_exits_before_reading(ending, output):
    with open_pipe(f"os.close(0); os.write(1, b'first\\n\\n{ending}')", prefix=b"> ") as pipe:
        with pytest.raises(EOFError):
            pipe.request(LARGE_REQUEST, str, 30)
        assert list(pipe.output) == output
