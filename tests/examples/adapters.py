"""What the test needs to know about each example. An event is a key and a number."""

import sys
from abc import ABC, abstractmethod
from pathlib import Path

import httpx2
from postgres import Postgres
from servers import ROOT

EXAMPLES = ROOT / "examples"
MAX_MESSAGE_SIZE = 10_000


class Example(ABC):
    schema: Path
    streams = ["order-events"]
    result_table: str
    """The table in which the handler books an event."""
    result_columns: str
    """The key and the number of the booked event, in a trigger on `result_table`."""

    @abstractmethod
    def command(self, port: int, postgres: Postgres) -> list[str]:
        """Returns the command of a replica whose producer has the limit `MAX_MESSAGE_SIZE`."""

    @abstractmethod
    def request(self, client: httpx2.Client, key: str, number: int) -> httpx2.Response:
        """Causes an event through the API. Each key's numbers start at 1."""

    @abstractmethod
    def event(self, key: str, number: int) -> dict[str, object]:
        """Returns the event that `request` causes."""

    @abstractmethod
    def dev_command(self, port: int) -> list[str]:
        """Returns the command that also starts temporary servers."""

    @abstractmethod
    def has_booked(self, client: httpx2.Client, key: str) -> bool:
        """Asks the API for the result of the key's events."""


class Python(Example):
    schema = EXAMPLES / "python/schema.sql"
    streams = ["order-events", "payment-events"]
    result_table = "invoices"
    result_columns = "NEW.order_id, NEW.total_cents"

    def command(self, port: int, postgres: Postgres) -> list[str]:
        source = f"""if True:
            import functools, rsc, uvicorn
            limit = {MAX_MESSAGE_SIZE}
            rsc.AsyncProducer = functools.partial(rsc.AsyncProducer, max_message_size=limit)
            uvicorn.run("api:app", app_dir="{EXAMPLES}/python", port={port}, access_log=False)
        """
        return ["env", f"DATABASE_URL={postgres.dsn}", sys.executable, "-c", source]

    def request(self, client: httpx2.Client, key: str, number: int) -> httpx2.Response:
        return client.put(f"/orders/{key}", json={"total_cents": number})

    def event(self, key: str, number: int) -> dict[str, object]:
        return {"order_id": int(key), "total_cents": number}

    def dev_command(self, port: int) -> list[str]:
        return [sys.executable, f"{EXAMPLES}/python/dev.py", "--port", str(port)]

    def has_booked(self, client: httpx2.Client, key: str) -> bool:
        return client.get(f"/invoices/{key}").is_success


class Node(Example):
    schema = EXAMPLES / "node/schema.sql"
    result_table = "accounts"
    result_columns = "NEW.customer_id, NEW.owed_cents - coalesce(OLD.owed_cents, 0)"

    def command(self, port: int, postgres: Postgres) -> list[str]:
        package = EXAMPLES / "node/node_modules/redis-stream-coordinator"
        source = f"""
            const producers = require("{package}/dist/producer.js");
            producers.Producer = class extends producers.Producer {{
              constructor(stream) {{ super(stream, {{ maxMessageSize: {MAX_MESSAGE_SIZE} }}); }}
            }};
            import("{EXAMPLES}/node/dist/main.js");
        """
        return ["env", f"DATABASE_URL={postgres.dsn}", f"PORT={port}", "node", "--eval", source]

    def request(self, client: httpx2.Client, key: str, number: int) -> httpx2.Response:
        return client.put(f"/customers/{key}/orders/{number}", json={"cents": number})

    def event(self, key: str, number: int) -> dict[str, object]:
        return {"customerId": key, "orderId": str(number), "cents": number}

    def dev_command(self, port: int) -> list[str]:
        return ["env", f"PORT={port}", "node", f"{EXAMPLES}/node/dist/dev.js"]

    def has_booked(self, client: httpx2.Client, key: str) -> bool:
        return client.get(f"/customers/{key}/account").is_success


class Java(Example):
    schema = EXAMPLES / "java/src/main/resources/schema.sql"
    result_table = "invoices"
    result_columns = "NEW.order_id, NEW.cents"

    def command(self, port: int, postgres: Postgres) -> list[str]:
        # The options are those that the example recommends.
        properties = self.schema.with_name("application.properties").read_text()
        options = properties.split("jdbc:postgresql://db/billing?")[1].splitlines()[0]
        url = f"jdbc:postgresql://127.0.0.1:{postgres.port}/postgres?user=postgres&{options}"
        limit = f"--rsc.producer.max-message-size={MAX_MESSAGE_SIZE}B"
        return [*self._run_jar(port), f"--spring.datasource.url={url}", limit]

    def request(self, client: httpx2.Client, key: str, number: int) -> httpx2.Response:
        if number == 1:
            return client.post("/orders", json={"id": key, "cents": number})
        return client.put(f"/orders/{key}/price", json={"cents": number})

    def event(self, key: str, number: int) -> dict[str, object]:
        return {"type": "priced", "orderId": key, "cents": number}

    def dev_command(self, port: int) -> list[str]:
        servers = ["rsc", "dev", "order-events", "billing", "--listen", "127.0.0.1:0"]
        return [*servers, "--", *self._run_jar(port)]

    def has_booked(self, client: httpx2.Client, key: str) -> bool:
        return client.get(f"/orders/{key}/invoice").is_success

    def _run_jar(self, port: int) -> list[str]:
        # These options make short runs faster.
        java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        address = ["--server.address=127.0.0.1", f"--server.port={port}"]
        return [*java, "-jar", f"{EXAMPLES}/java/target/billing-1.jar", *address]
