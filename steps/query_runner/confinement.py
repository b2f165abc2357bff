"""Confines the sandbox process that runs an agent's SQL, and the process that loads a Dagster project.

It sets resource limits and, on Linux, restricts file access with Landlock and system calls with seccomp. A process
can't undo any of these restrictions. See docs/threats.md for what each one protects against.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import resource
import signal
import stat
import struct
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from comity.libraries.os_utils.landlock import CREATE_RULESET, LANDLOCK_SIGNALS_VERSION, get_landlock_version
from comity.protocol.errors import ConfigError

FILE_BYTES_MAX: Final = 4 * 1_024**3
"""The maximum size of a file that the process writes. It equals the largest file that a reader of versions accepts."""
_DESCRIPTORS_MAX: Final = 16_384
"""The limit on open files. A statement may read 10,000 partitions, each from its own file."""
_THREAD_EXIT_TIMEOUT_S: Final = 2.0
"""How long to wait for a thread that has been asked to stop."""

_SYSTEM_CALLS: Final = """
read 0 63  write 1 64  close 3 57  stat 4 -  fstat 5 80  lstat 6 -  lseek 8 62  mmap 9 222  mprotect 10 226
munmap 11 215  brk 12 214  rt_sigaction 13 134  rt_sigprocmask 14 135  rt_sigreturn 15 139  pread64 17 67
pwrite64 18 68  readv 19 65  writev 20 66  access 21 -  sched_yield 24 124  mremap 25 216  madvise 28 233
dup2 33 -  dup3 292 24  readlink 89 -  readlinkat 267 78
nanosleep 35 101  getpid 39 172  exit 60 93  uname 63 160  fsync 74 82  fdatasync 75 83  ftruncate 77 46  getcwd 79 17
rename 82 -  mkdir 83 -  rmdir 84 -  unlink 87 -  gettimeofday 96 169  getrusage 98 165  sysinfo 99 179  getuid 102 174
geteuid 107 175  sigaltstack 131 132  gettid 186 178  futex 202 98  sched_getaffinity 204 123  getdents64 217 61
restart_syscall 219 128  clock_gettime 228 113  clock_nanosleep 230 115  exit_group 231 94  openat 257 56
mkdirat 258 34  newfstatat 262 79  unlinkat 263 35  renameat 264 38  faccessat 269 48  set_robust_list 273 99
fallocate 285 47  getcpu 309 168  renameat2 316 276  getrandom 318 278  statx 332 291  rseq 334 293
"""
"""The system calls that DuckDB and Python need, each with its numbers on x86-64 and arm64. None of them can reach a
socket or another process.
"""
_ARCHITECTURES: Final = {"x86_64": (1, 0xC000003E, 56, 72), "aarch64": (2, 0xC00000B7, 220, 25)}
"""For each architecture: its column in `_SYSTEM_CALLS`, its seccomp ID, and the numbers of `clone` and `fcntl`."""
_IGNORED_CALLS: Final = """
chmod 90 -  fchmod 91 52  fchmodat 268 53  fchmodat2 452 452  chown 92 -  fchown 93 55  lchown 94 -  fchownat 260 54
setxattr 188 5  lsetxattr 189 6  fsetxattr 190 7
setxattrat 463 463  removexattr 197 14  lremovexattr 198 15  fremovexattr 199 16  removexattrat 466 466
file_setattr 469 469
"""
"""The system calls that change who may access a file, which Landlock ignores. In a project's process they succeed
without effect, so that libraries can still copy temporary files.
"""
_REFUSED_CALLS: Final = "truncate 76 45  io_uring_setup 425 425"
"""Landlock controls truncation only from version 3, and io_uring would bypass the filter."""
_PRLIMIT: Final = "prlimit64 302 261"
_LOAD = 0x20
_IF_EQUAL = 0x15
_IF_BITS = 0x45
_RETURN = 0x06
_ALLOW: Final = _RETURN, 0, 0, 0x7FFF0000
_IGNORE: Final = _RETURN, 0, 0, 0x00050000
_ABSENT: Final = _RETURN, 0, 0, 0x00050000 | 38
_NUMBER, _ARCHITECTURE, _FIRST, _SECOND = ((_LOAD, 0, 0, at) for at in (0, 4, 16, 24))

_PDEATHSIG = 1
_SECCOMP = 22
_NO_NEW_PRIVS = 38
_ADD_RULE = 445
_RESTRICT_SELF = 446
_CGROUP_PATHS: Final = ("/proc/self/cgroup", "/sys/fs/cgroup")
"""DuckDB doesn't start unless it can read how many cores and how much memory are available."""
_READ_FILE: Final = 1 << 2
_READ: Final = _READ_FILE | 1 << 3
_WRITE: Final = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 7 | 1 << 8 | 1 << 14
"""The Landlock rights to write files, remove directories and files, create directories and regular files, and truncate
files.
"""
_EXECUTE = 1 << 0
_LIST = 1 << 3
_MOVE = 1 << 13
_CONNECT = 1 << 16
_FILE_RIGHTS: Final = _EXECUTE | 1 << 1 | _READ_FILE | 1 << 14 | _CONNECT
"""The rights that Landlock accepts for a path that isn't a directory."""
_RIGHT_COUNTS: Final = {1: 13, 2: 14, 3: 15, 4: 15, 5: 16, 6: 16, 7: 16, 8: 16}
"""The number of file access rights in each Landlock version. Later versions have 17."""


@dataclass(frozen=True, slots=True)
class ProjectAccess:
    """The paths, without symbolic links, under which a project's process may read, list names, and write."""

    readable: list[str]
    listable: list[str]
    writable: list[str]


def has_one_thread() -> bool:
    """Check whether this process is single-threaded.

    Always return `True` outside Linux, because only Landlock and seccomp require a single thread.
    """
    return sys.platform != "linux" or len(list(Path("/proc/self/task").iterdir())) == 1


def confine_process(readable: Path, writable: Path, memory_bytes: int, cpu_s: int) -> list[str]:
    """Confine this process to one readable and one writable directory, and limit its resources.

    Returns:
        The protections that are in force, out of `limits`, `landlock`, and `seccomp`.

    Raises:
        `ConfigError`: if another thread is running, because the restrictions wouldn't apply to that thread.
    """
    deadline = time.monotonic() + _THREAD_EXIT_TIMEOUT_S
    while not has_one_thread():
        if time.monotonic() > deadline:
            raise ConfigError(
                "The sandbox cannot be confined, because a library has started a thread. The sandbox's"
                " restrictions would not apply to that thread. No SQL will be run."
            )
        time.sleep(0.001)
    limits = {
        resource.RLIMIT_DATA: memory_bytes,
        resource.RLIMIT_CPU: cpu_s,
        resource.RLIMIT_FSIZE: FILE_BYTES_MAX,
        resource.RLIMIT_NOFILE: _DESCRIPTORS_MAX,
        resource.RLIMIT_CORE: 0,
    }
    for kind, maximum in limits.items():
        hard_limit = resource.getrlimit(kind)[1]
        # macOS doesn't support a memory limit.
        with contextlib.suppress(OSError, ValueError):
            limit = maximum if hard_limit == resource.RLIM_INFINITY else min(maximum, hard_limit)
            resource.setrlimit(kind, (limit, limit))
    if sys.platform != "linux" or platform.machine() not in _ARCHITECTURES:
        return ["limits"]
    libc: Any = ctypes.CDLL(None)
    _call_libc(libc.prctl, _PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    _call_libc(libc.prctl, _NO_NEW_PRIVS, 1, 0, 0, 0)
    cgroup_rules = [(path.resolve(), _READ) for path in map(Path, _CGROUP_PATHS)]
    rules = [(readable.resolve(), _READ), (writable.resolve(), _READ | _WRITE), *cgroup_rules]
    protections = {
        "landlock": _apply_landlock(libc, rules),
        "seccomp": _apply_seccomp(libc, _build_sandbox_filter()),
    }
    return ["limits", *(name for name, is_active in protections.items() if is_active)]


def confine_project(access: ProjectAccess, runner_pid: int) -> None:
    """Confine this process, and any program that it starts or is replaced by. It is killed when the runner exits.

    Raises:
        `ConfigError`: if Landlock is unavailable, or can't be applied.
    """
    # A core dump could contain sealed data.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if not get_landlock_version():
        raise ConfigError("The project was not loaded, because this machine has no Landlock.")
    libc: Any = ctypes.CDLL(None)
    _call_libc(libc.prctl, _PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != runner_pid:
        raise ConfigError("The runner has exited.")
    _call_libc(libc.prctl, _NO_NEW_PRIVS, 1, 0, 0, 0)
    if os.geteuid() == 0:
        # Drop every capability except CAP_DAC_OVERRIDE, which root needs to read another user's project.
        _call_libc(libc.capset, struct.pack("=Ii", 0x20080522, 0), struct.pack("=6I", 2, 2, 0, 0, 0, 0))
    rules = [(Path(path), _READ | _EXECUTE | _CONNECT) for path in access.readable]
    rules += [(Path(path), _LIST) for path in access.listable]
    rules += [(Path(path), _READ | _WRITE | _MOVE) for path in access.writable]
    if not (has_one_thread() and _apply_landlock(libc, rules)):
        raise ConfigError("The project was not loaded, because Landlock could not confine its process.")
    _apply_seccomp(libc, _build_project_filter())


def _call_libc(function: Any, *values: int | bytes) -> int:
    return int(function(*(value if isinstance(value, bytes) else ctypes.c_long(value) for value in values)))


def _apply_landlock(libc: Any, grants: Iterable[tuple[Path, int]]) -> bool:
    if not (version := get_landlock_version()):
        return False
    handled = (1 << _RIGHT_COUNTS.get(version, 17)) - 1
    attributes = struct.pack("=QQQ", handled, 0, 0b11 if version >= LANDLOCK_SIGNALS_VERSION else 0)
    rules = _call_libc(libc.syscall, CREATE_RULESET, attributes, len(attributes), 0)
    failed = rules < 0
    for path, rights in grants:
        # A path that can't be opened gets no access. Neither does the target of a link that has replaced a path.
        with contextlib.suppress(OSError):
            handle = os.open(path, os.O_PATH | os.O_NOFOLLOW)
            granted = rights & handled & (handled if stat.S_ISDIR(os.fstat(handle).st_mode) else _FILE_RIGHTS)
            _call_libc(libc.syscall, _ADD_RULE, rules, 1, struct.pack("=Qi", granted, handle), 0)
            os.close(handle)
    failed = failed or _call_libc(libc.syscall, _RESTRICT_SELF, rules, 0) != 0
    with contextlib.suppress(OSError):
        os.close(rules)
    return not failed


def _get_call_numbers(calls: str) -> list[int]:
    column = _ARCHITECTURES[platform.machine()][0]
    return [int(number) for number in calls.split()[column::3] if number != "-"]


def _build_sandbox_filter() -> list[tuple[int, ...]]:
    _, _, clone, fcntl = _ARCHITECTURES[platform.machine()]
    program: list[tuple[int, ...]] = []
    for syscall in _get_call_numbers(_SYSTEM_CALLS):
        program += [(_IF_EQUAL, 0, 1, syscall), _ALLOW]
    # Allow `clone` only for threads (CLONE_THREAD). The C library falls back to `clone` because `clone3` is
    # unavailable.
    program += [(_IF_EQUAL, 0, 4, clone), _FIRST, (_IF_BITS, 0, 1, 0x10000), _ALLOW, _ABSENT]
    # Allow only `fcntl` commands 0 to 7, which handle flags and locks. Higher commands can cause signals to be sent to
    # other processes.
    return [*program, (_IF_EQUAL, 0, 3, fcntl), _SECOND, (_IF_BITS, 1, 0, 0xFFFFFFF8), _ALLOW, _ABSENT]


def _build_project_filter() -> list[tuple[int, ...]]:
    # Refuse the x32 interface, which has its own numbers for the same calls.
    program: list[tuple[int, ...]] = [(_IF_BITS, 0, 1, 0x40000000), _ABSENT]
    for calls, action in ((_IGNORED_CALLS, _IGNORE), (_REFUSED_CALLS, _ABSENT)):
        for syscall in _get_call_numbers(calls):
            program += [(_IF_EQUAL, 0, 1, syscall), action]
    # Allow `prlimit` only for the process itself, because lowering the node's limits would stop it.
    (prlimit,) = _get_call_numbers(_PRLIMIT)
    return [*program, (_IF_EQUAL, 0, 3, prlimit), _FIRST, (_IF_EQUAL, 1, 0, 0), _ABSENT, _ALLOW]


def _apply_seccomp(libc: Any, rules: list[tuple[int, ...]]) -> bool:
    machine = _ARCHITECTURES[platform.machine()][1]
    kill = _RETURN, 0, 0, 0x80000000
    program = [_ARCHITECTURE, (_IF_EQUAL, 1, 0, machine), kill, _NUMBER, *rules]
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *line) for line in program))
    return (
        _call_libc(libc.prctl, _SECCOMP, 2, struct.pack("HP", len(program), ctypes.addressof(code)), 0, 0)
        == 0
    )
