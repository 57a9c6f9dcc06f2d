"""Follows the install page and the Go guide in a new module outside the repository."""

import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from servers import REDIS_SERVER, ROOT, RSC, Servers, wait_until
from support import Program, Stream

from rsc.testing import Deployment

pytestmark = pytest.mark.timeout(300)


def blocks(page: str, language: str) -> list[str]:
    text = (ROOT / "docs" / page).read_text()
    return re.findall(f"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def run(module: Path, script: str) -> None:
    subprocess.run(
        ["sh", "-ec", script], cwd=module, check=True, env=os.environ | {"SOURCE": str(ROOT)}
    )


def install_library(module: Path) -> None:
    [commands] = [block for block in blocks("install.md", "sh") if "go mod" in block]
    run(module, commands)


@pytest.fixture
def module(tmp_path: Path) -> Path:
    program, test = blocks("guides/go.md", "go")
    (tmp_path / "main.go").write_text(program)
    (tmp_path / "main_test.go").write_text(test)
    run(tmp_path, "go mod init shop")
    install_library(tmp_path)
    return tmp_path


def test_guide_passes_its_own_test_without_dependencies(module: Path) -> None:
    run(module, "CGO_ENABLED=0 go test .")
    assert not (module / "go.sum").exists()


def test_example_builds_with_a_copy_of_the_library(tmp_path: Path) -> None:
    module = shutil.copytree(ROOT / "examples/go", tmp_path / "billing")
    install_library(module)
    run(module, "go vet .")


@pytest.mark.parametrize("tag", ['`json:"cents"`', ""], ids=["tagged", "untagged"])
def test_guide_reads_what_python_publishes(module: Path, tag: str) -> None:
    source = module / "main.go"
    source.write_text(source.read_text().replace('`json:"cents"`', tag))
    run(module, "go build")
    with Deployment(rsc=RSC, redis_server=REDIS_SERVER) as deployment, Servers() as servers:
        stream = Stream(deployment, name="order-events", group="billing")
        servers.callback(stream.redis.close)
        with stream.producer() as producer:
            producer.publish("zoë", {"cents": 2**53 + 1, "note": "🎁"})
            producer.publish("without", {"amount": 12})
        addresses = {
            "RSC_COORDINATOR": deployment.coordinator_url,
            "RSC_REDIS_URL": deployment.redis_url,
        }
        program = Program(*servers.spawn(str(module / "shop"), **addresses))

        lines = f"zoë ordered {2**53 + 1}", "customer-7 ordered 1200", "the order has no cents"
        wait_until(lambda: all(line in program.output() for line in lines))

        program.process.send_signal(signal.SIGTERM)
        assert program.process.wait(30) == 0
