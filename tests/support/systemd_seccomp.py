"""Runs a command under the seccomp filters that systemd would derive from a unit file, without systemd.

    python systemd_seccomp.py UNIT GROUPS COMMAND...

GROUPS is a file that contains the output of `systemd-analyze syscall-filter`. The filters apply to the command's
process and its children, and their rules follow systemd's `seccomp-util.c`. The settings that systemd enforces with
mounts and namespaces are covered by `tests/deploy/test_service_runs.py` instead.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import socket
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TypeAlias

ALLOW = 0x7FFF0000
ERRNO = 0x00050000
NOT_EQUAL = 1
EQUAL = 4
MASKED = 7
Rule: TypeAlias = tuple[str, int, Sequence[tuple[int, int, int, int]]]
"""A system call, the seccomp action for it, and a list of conditions. Each condition consists of an argument index, a
comparison operator, and two values.
"""


def deny_if_bits_set(call: str, argument: int, bits: int) -> Rule:
    return call, ERRNO | errno.EPERM, [(argument, MASKED, bits, bits)]


def deny_syscalls(*calls: str) -> list[Rule]:
    return [(call, ERRNO | errno.EPERM, []) for call in calls]


MODE_ARGUMENT_INDEXES = {
    "chmod": 1,
    "fchmod": 1,
    "fchmodat": 2,
    "mkdir": 1,
    "mkdirat": 2,
    "mknodat": 2,
    "openat": 3,
}
NAMESPACES = (0x20000, *(1 << bit for bit in range(25, 31)))
RULES_BY_SETTING: dict[str, list[Rule]] = {
    "MemoryDenyWriteExecute": [
        deny_if_bits_set("mmap", 2, mmap.PROT_EXEC | mmap.PROT_WRITE),
        deny_if_bits_set("mprotect", 2, mmap.PROT_EXEC),
        deny_if_bits_set("pkey_mprotect", 2, mmap.PROT_EXEC),
        deny_if_bits_set("shmat", 2, 0o100000),
    ],
    "RestrictNamespaces": [
        ("clone3", ERRNO | errno.ENOSYS, []),
        *deny_syscalls("setns"),
        *(deny_if_bits_set(call, 0, flag) for call in ("clone", "unshare") for flag in NAMESPACES),
    ],
    "RestrictSUIDSGID": [
        ("openat2", ERRNO | errno.ENOSYS, []),
        *(
            deny_if_bits_set(call, argument_index, bit)
            for call, argument_index in MODE_ARGUMENT_INDEXES.items()
            for bit in (stat.S_ISUID, stat.S_ISGID)
        ),
    ],
    "RestrictRealtime": [
        ("sched_setscheduler", ERRNO | errno.EPERM, [(1, EQUAL, kind, 0)]) for kind in (1, 2, 6)
    ],
    "LockPersonality": [("personality", ERRNO | errno.EPERM, [(0, NOT_EQUAL, 0, 0)])],
    "ProtectHostname": deny_syscalls("sethostname", "setdomainname"),
    "ProtectKernelLogs": deny_syscalls("syslog"),
    "ProtectKernelModules": deny_syscalls("@module"),
    "ProtectClock": deny_syscalls("@clock"),
    "PrivateDevices": deny_syscalls("@raw-io"),
}


def parse_filter_settings(unit: str) -> dict[str, list[str]]:
    """Return the values of the settings in a systemd unit that become seccomp filters, keyed by setting name."""
    names = (*RULES_BY_SETTING, "SystemCallFilter", "SystemCallErrorNumber", "RestrictAddressFamilies")
    return {name: re.findall(rf"(?m)^{name}=(.*)$", unit) for name in names}


def expand_syscall_groups(names: Iterable[str], groups: str) -> Iterator[str]:
    for name in names:
        if name.startswith("@"):
            (members,) = re.findall(rf"(?m)^{name}\n((?: +.*\n)+)", groups)
            yield from expand_syscall_groups(re.findall(r"(?m)^ +([@\w-]+)$", members), groups)
        else:
            yield name


def load_seccomp_filter(default: int, rules: Iterable[Rule], groups: str) -> None:
    """Add a seccomp filter to this process.

    libseccomp allows only the native architecture, and sets `NoNewPrivileges`.
    """
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(default))
    for name, action, conditions in rules:
        fields = [word for index, test, *values in conditions for word in (index | test << 32, *values)]
        array = (ctypes.c_uint64 * len(fields))(*fields)
        for call in expand_syscall_groups([name], groups):
            # Like systemd, skip the calls that the library or the architecture doesn't have.
            if (number := seccomp.seccomp_syscall_resolve_name(call.encode())) >= 0:
                assert seccomp.seccomp_rule_add_array(context, action, number, len(conditions), array) == 0
    assert seccomp.seccomp_load(context) == 0


def apply_unit_filters(unit: str, groups: str) -> None:
    settings = parse_filter_settings(unit)
    for name, rules in RULES_BY_SETTING.items():
        if settings[name] == ["yes"]:
            load_seccomp_filter(ALLOW, rules, groups)
    families = {
        getattr(socket, name) for line in settings["RestrictAddressFamilies"] for name in line.split()
    }
    others = set(range(64)) - families
    load_seccomp_filter(
        ALLOW, [("socket", ERRNO | errno.EAFNOSUPPORT, [(0, EQUAL, n, 0)]) for n in others], groups
    )
    calls = set(expand_syscall_groups(["@default"], groups))
    for line in settings["SystemCallFilter"]:
        listed_calls = set(expand_syscall_groups(line.removeprefix("~").split(), groups))
        calls = calls - listed_calls if line.startswith("~") else calls | listed_calls
    (error,) = settings["SystemCallErrorNumber"]
    load_seccomp_filter(ERRNO | getattr(errno, error), [(call, ALLOW, []) for call in calls], groups)


if __name__ == "__main__":
    apply_unit_filters(Path(sys.argv[1]).read_text(), Path(sys.argv[2]).read_text())
    os.execv(sys.argv[3], sys.argv[3:])  # noqa: S606  the test's own command
