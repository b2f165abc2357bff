"""A script that runs `comity` with only the base packages, and without the parts of Python that Windows lacks.

It also lists directories in reverse order. It doesn't imitate Windows paths.
"""

import contextlib
import importlib
import os
import sys

BASE_PACKAGES = (
    "comity cedarpy cryptography cffi _cffi_backend _openssl msgpack msgspec nacl rich markdown_it mdurl"
    " pygments tomlkit webencodings"
)
TYPER_PACKAGES = "typer click shellingham annotated_doc typing_extensions pydantic pydantic_core"
TYPER_PACKAGES += " annotated_types typing_inspection"
POSIX_MODULES = "fcntl pwd grp resource termios tty pty syslog readline curses crypt"
POSIX_NAMES = {
    "os": "O_CLOEXEC O_NONBLOCK O_NOFOLLOW O_DIRECTORY O_NOCTTY O_SYNC O_PATH O_TMPFILE getuid geteuid getgid getegid"
    " fork register_at_fork killpg setsid getpgid chown fchown fchmod fdatasync pread pwrite mkfifo statvfs uname"
    " sysconf sched_getaffinity posix_fadvise memfd_create getloadavg nice wait4 WNOHANG",
    "signal": "SIGHUP SIGPIPE SIGKILL SIGALRM SIGCHLD SIGQUIT SIGUSR1 SIGUSR2 alarm setitimer pthread_sigmask",
    "socket": "AF_UNIX SO_PEERCRED MSG_DONTWAIT",
    "select": "poll epoll",
    "time": "tzset clock_gettime CLOCK_MONOTONIC CLOCK_BOOTTIME",
    "mmap": "PROT_READ MAP_SHARED MAP_PRIVATE",
}
O_BINARY = 1 << 30


class BasePackageImportGuard:
    allowed = {*sys.stdlib_module_names, *BASE_PACKAGES.split(), *TYPER_PACKAGES.split()} - {
        *POSIX_MODULES.split()
    }

    def find_spec(self, name, *_):
        if name.partition(".")[0] not in self.allowed and not name.startswith("_sysconfigdata"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


class ReversedScandir(contextlib.AbstractContextManager):
    def __init__(self, path=".", scandir=os.scandir):
        self.entries = iter(sorted(scandir(path), key=lambda entry: entry.name, reverse=True))

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.entries)

    def __exit__(self, *_):
        pass


def open_binary(path, flags, mode=0o777, *, real_open=os.open):
    assert flags & O_BINARY, f"{path} is opened without O_BINARY"
    return real_open(path, flags & ~O_BINARY, mode)


def refuse_system_files(event, arguments):
    # Allow /dev/shm, where the tests store their files.
    if event == "open" and not str(arguments[0]).startswith("/dev/shm/"):  # noqa: S108
        assert not str(arguments[0]).startswith(("/proc/", "/sys/", "/dev/", "/etc/")), arguments[0]


def main():
    # Import these two modules first, because they choose their implementation based on the real platform.
    importlib.import_module("subprocess")
    shutil = importlib.import_module("shutil")
    usage = shutil.disk_usage(".")
    for module, names in POSIX_NAMES.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)
    for module in POSIX_MODULES.split():
        sys.modules.pop(module, None)
    vars(os).update(O_BINARY=O_BINARY, open=open_binary, scandir=ReversedScandir, linesep="\r\n")
    vars(os).update(listdir=lambda path=".": [entry.name for entry in ReversedScandir(path)])
    importlib.reload(importlib.import_module("tempfile"))
    vars(importlib.reload(shutil)).update(disk_usage=lambda _: usage)
    sys.meta_path.insert(0, BasePackageImportGuard())
    sys.addaudithook(refuse_system_files)
    importlib.import_module("comity.node.cli").main()


if __name__ == "__main__":
    main()
