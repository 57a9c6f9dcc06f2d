"""What the tests need to know about each example. An event is a key and a number."""

import sys
from abc import ABC, abstractmethod
from pathlib import Path

import httpx2
from servers import ROOT, RSC

EXAMPLES = ROOT / "examples"


class Example(ABC):
    name: str
    """The directory in `examples`, which is also where its commands run."""
    streams = ["order-events"]
    worker: list[str] | None = None
    """The command of the consumer, unless that runs in the server."""

    @abstractmethod
    def server(self, port: int) -> list[str]:
        """Returns the command of the web server."""

    def request(self, client: httpx2.Client, key: int, number: int) -> httpx2.Response:
        """Causes an event through the API. Each key's numbers start at 1."""
        return client.put(f"/customers/{key}/orders/{number}", json={"cents": number})

    def has_booked(self, client: httpx2.Client, key: int, count: int) -> bool:
        """Asks the API whether the key's first `count` events have taken effect, each once."""
        account = client.get(f"/customers/{key}/account")
        return account.is_success and sum(range(count + 1)) in account.json().values()


class Python(Example):
    name = "python"
    streams = ["order-events", "payment-events"]

    def server(self, port: int) -> list[str]:
        return [sys.executable, "-m", "uvicorn", "api:app", "--port", str(port)]

    def request(self, client: httpx2.Client, key: int, number: int) -> httpx2.Response:
        if number == 1:
            return client.put(f"/orders/{key}", json={"total_cents": 100})
        return client.put(f"/orders/{key}/payments/{number}", json={"cents": 1})

    def has_booked(self, client: httpx2.Client, key: int, count: int) -> bool:
        invoice: object = client.get(f"/invoices/{key}").json()
        return invoice == {"total_cents": 100, "paid_cents": count - 1}


class Django(Example):
    name = "django"
    worker = [sys.executable, "manage.py", "bill"]

    def server(self, port: int) -> list[str]:
        return [sys.executable, "manage.py", "runserver", str(port)]


class Node(Example):
    name = "node"

    def server(self, port: int) -> list[str]:
        return ["env", f"PORT={port}", "node", "dist/main.js"]


class Rust(Example):
    name = "rust"

    def server(self, port: int) -> list[str]:
        return ["env", f"LISTEN=127.0.0.1:{port}", str(Path(RSC).with_name("billing"))]


class Go(Example):
    name = "go"

    def server(self, port: int) -> list[str]:
        return ["env", f"LISTEN=127.0.0.1:{port}", str(Path(RSC).parents[1] / "go/billing")]


class Java(Example):
    name = "java"

    def server(self, port: int) -> list[str]:
        # These options make short runs faster.
        java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        address = ["--server.address=127.0.0.1", f"--server.port={port}"]
        return [*java, "-jar", "target/billing-1.jar", *address]

    def request(self, client: httpx2.Client, key: int, number: int) -> httpx2.Response:
        if number == 1:
            return client.post("/orders", json={"id": str(key), "cents": number})
        return client.put(f"/orders/{key}/price", json={"cents": number})

    def has_booked(self, client: httpx2.Client, key: int, count: int) -> bool:
        invoice = client.get(f"/orders/{key}/invoice")
        return invoice.is_success and invoice.json()["cents"] == count
