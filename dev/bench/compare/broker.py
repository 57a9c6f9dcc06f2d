"""Runs one Kafka broker on loopback."""

import contextlib
import itertools
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from classpaths import JAVA, NO_LOG, compile_program, fetch, version

CLUSTER_ID = "cnNjLWNvbXBhcmlzb24tMQ"
WARM_UP_PARTITIONS = 4
SETUP_TIMEOUT = 180

CONFIG = """
node.id=1
process.roles=broker,controller
listeners=PLAINTEXT://{address},CONTROLLER://{controller}
controller.listener.names=CONTROLLER
controller.quorum.voters=1@{controller}
log.dirs={directory}/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
"""


class Broker:
    """It serves all trials of a run, because a new JVM would be slower than a real broker."""

    def __init__(self, address: str, pid: int, class_path: str, version: str) -> None:
        self.address = address
        self.pid = pid
        self.version = version
        self._class_path = class_path
        self._topic_numbers = itertools.count()

    def create_topic(self, partitions: int) -> str:
        """Returns the name of a new topic."""
        topic = f"orders-{next(self._topic_numbers)}"
        self._set_up(topic, partitions, "create")
        return topic

    def delete_topic(self, topic: str) -> None:
        self._set_up(topic, 0, "delete")

    def warm_up(self) -> None:
        self._set_up("warm-up", WARM_UP_PARTITIONS, "warm-up")

    def _set_up(self, topic: str, partitions: int, action: str) -> None:
        program = [*JAVA, NO_LOG, "-cp", self._class_path, "BrokerSetup"]
        arguments = [self.address, topic, str(partitions), action]
        subprocess.run([*program, *arguments], check=True, timeout=SETUP_TIMEOUT)


def free_addresses() -> tuple[str, str]:
    with socket.create_server(("127.0.0.1", 0)) as one:
        with socket.create_server(("127.0.0.1", 0)) as other:
            return f"127.0.0.1:{one.getsockname()[1]}", f"127.0.0.1:{other.getsockname()[1]}"


@contextlib.contextmanager
def start_broker(work: Path) -> Iterator[Broker]:
    """Yields a warm broker, whose log is broker.log in `work`."""
    jars = fetch("broker", work)
    class_path = compile_program("BrokerSetup", [jars / "*"], work)
    java = [*JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", class_path]
    address, controller = free_addresses()
    with tempfile.TemporaryDirectory() as directory, (work / "broker.log").open("w") as log:
        config = Path(directory, "server.properties")
        config.write_text(
            CONFIG.format(address=address, controller=controller, directory=directory)
        )
        storage = ["kafka.tools.StorageTool", "format", "--cluster-id", CLUSTER_ID]
        subprocess.run([*java, *storage, "--config", config], stdout=log, check=True)
        with subprocess.Popen([*java, "kafka.Kafka", config], stdout=log, stderr=log) as process:
            try:
                broker = Broker(address, process.pid, class_path, version(jars, "kafka_2.13"))
                broker.warm_up()
                yield broker
            finally:
                process.kill()
