"""The use of an internal module of `prometheus_client` in its multiprocess mode."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rsc._metric_files import MetricFiles


def start_without(module: str, directory: Path | None) -> str:
    """Looks for the metrics files in a process that cannot import `module`. Returns its log."""
    source = f"""
import sys
sys.modules[{module!r}] = None
from rsc._metric_files import MetricFiles
assert MetricFiles.from_environment() is None
"""
    variables = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(directory or "")}
    command = [sys.executable, "-c", source]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=True).stderr


def test_installed_prometheus_client_has_the_internal_module(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    assert MetricFiles.from_environment() is not None


@pytest.mark.parametrize("module", ["prometheus_client.mmap_dict", "prometheus_client"])
def test_multiprocess_mode_warns_if_the_import_fails(module: str, tmp_path: Path) -> None:
    log = start_without(module, tmp_path)
    assert "metrics are not exported" in log
    assert module in log


def test_failed_import_is_silent_outside_multiprocess_mode() -> None:
    assert start_without("prometheus_client.mmap_dict", None) == ""
