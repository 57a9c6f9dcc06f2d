"""Finds processes and their memory in /proc."""

import contextlib
from collections.abc import Iterable
from pathlib import Path


def status(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def family(ancestor: int) -> set[int]:
    """Returns a process and all its descendants."""
    parents = {}
    for directory in Path("/proc").glob("[0-9]*"):
        pid = int(directory.name)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            parents[pid] = int(status(pid)["PPid"])
    members = {ancestor}
    while children := {pid for pid, parent in parents.items() if parent in members} - members:
        members |= children
    return members


def peak_mebibytes(pids: Iterable[int]) -> float:
    """Returns the sum of the largest resident size that each process has had."""
    return sum(int(status(pid)["VmHWM"].removesuffix("kB")) for pid in pids) / 1024
