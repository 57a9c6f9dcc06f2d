"""Every route, every command and the console's polling, in deployments that grow in one way each.

Left out are the commands that run until they are stopped or use no server, and the will.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from cases import DEAD_LETTERS, create_groups, create_orders
from deployment import Deployment
from members import GROUP, Member, Members

MONITORED = f"monitoring/{GROUP}"
PENDING = """
for i = 1, ARGV[1] do redis.call('XADD', 'orders:0', '*', 'rsc-key', 'key-' .. i, 'data', i) end
redis.call('XREADGROUP', 'GROUP', 'billing', 'former', 'STREAMS', 'orders:0', '>')"""

READ_ROUTES = [
    *("/livez", "/readyz", "/metrics", "/openapi.json", "/docs", "/console"),
    *(f"monitoring/{name}" for name in ["health", "session", "compatibility", "audit"]),
    *(f"monitoring/{name}" for name in ["groups", "groups?stream=orders", "lag", "streams"]),
    *("streams/orders/retention", "streams/orders/producer-routing"),
    *(GROUP, f"{GROUP}/settings", f"{GROUP}/producer-routing", MONITORED),
    *(f"{MONITORED}/{name}" for name in ["lag", "lag/history", "members", "assignments", "actor"]),
    *(f"{MONITORED}/{name}" for name in ["migrations", "ordering", "offsets", "history"]),
    *(f"{MONITORED}/{name}" for name in ["dead-letters", "pending", "pending?key=acme"]),
    *(f"{MONITORED}/{name}" for name in ["shards/0/messages", "messages?key=acme"]),
]
READ_COMMANDS = [
    *("groups", "streams", "lag", "audit", "health", "events orders", "doctor --config rsc.toml"),
    *("describe orders billing", "describe orders billing --all", "lag orders billing"),
    *("pending orders billing", "events orders billing", "migrations orders"),
    *("settings orders billing", "retention orders", "dlq list orders billing"),
    *("tail orders", "tail orders --since earliest", "tail orders billing --key acme"),
    "repair index --config rsc.toml",
]
# The coordinator caches these reads for a moment, so only their first run shows the cost.
CACHED = ["ordering", "offsets", "history", "pending", "messages", "events", "tail"]
# They run once, in this order, and reach the routes that change something.
CHANGING_COMMANDS = [
    "backup backup.jsonl --config rsc.toml",
    "restore backup.jsonl --config rsc.toml --dry-run",
    "produce orders --count 100",
    *(
        f"{command} --yes --reason bench"
        for command in [
            "create other g",
            "create orders mail",
            "settings orders billing --rebalance-timeout 10m",
            "retention orders --window 1h",
            "repair shards orders",
            "retry orders billing --all",
            "skip orders billing --key key-1 --backlog",
            "dlq redrive orders billing --key acme",
            "dlq purge orders billing --all",
            "evict orders billing extra",
            "pause orders mail",
            "resume orders mail",
            "seek orders mail --to latest",
            "scale orders 5000 --dry-run",
            "scale orders 2 --force",
            "rollback orders billing MIGRATION --force",
            "give-up-order orders billing --dry-run",
            "delete orders mail --from-redis --force",
            "delete-stream orders --delete-data --force",
        ]
    ),
]


class Operation(NamedTuple):
    name: str
    run: Callable[[], object]


def create_with_messages(deployment: Deployment, shards: int, messages: int = 10) -> None:
    """Creates a stream with that many dead letters, and as many pending messages."""
    create_orders(deployment, shards)
    deployment.redis("EVAL", DEAD_LETTERS, 0, messages)
    deployment.redis("EVAL", PENDING, 0, messages)


def with_groups(deployment: Deployment, count: int) -> None:
    create_with_messages(deployment, 4)
    create_groups(deployment, count)


def with_siblings(deployment: Deployment, count: int) -> None:
    """Adds groups to the stream that the operations are about."""
    create_with_messages(deployment, 4)
    for number in range(count):
        deployment.change(f"streams/orders/groups/g{number}")


def with_members(deployment: Deployment, count: int) -> None:
    create_with_messages(deployment, 2 * count)
    Members(deployment, count, 2 * count)


def with_shards(deployment: Deployment, count: int) -> None:
    create_with_messages(deployment, count)


def with_messages(deployment: Deployment, count: int) -> None:
    create_with_messages(deployment, 1, count)


# The setup and its usual size, by what the size counts.
DIMENSIONS: dict[str, tuple[Callable[[Deployment, int], None], int]] = {
    "groups": (with_groups, 200),
    "siblings": (with_siblings, 8),
    "members": (with_members, 50),
    "shards": (with_shards, 100),
    "messages": (with_messages, 1_000),
}


def poll_overview(deployment: Deployment) -> None:
    deployment.request("GET", "monitoring/health")
    deployment.request("GET", "monitoring/groups?top=250")


def poll_group(deployment: Deployment) -> None:
    for view in ["", "/members", "/assignments", "/lag", "/lag/history", "/history", "/pending"]:
        deployment.request("GET", MONITORED + view)


def join(deployment: Deployment) -> None:
    member = Member(deployment, "extra")
    with member.socket:
        member.send()
        while not member.receive():
            pass


def is_uncached(name: str) -> bool:
    return not any(word in name for word in CACHED)


def reads(deployment: Deployment) -> Iterator[Operation]:
    for path in READ_ROUTES:
        yield Operation(
            "GET " + path.replace(GROUP, "GROUP"), partial(deployment.request, "GET", path)
        )
    for line in READ_COMMANDS:
        yield Operation(f"rsc {line}", partial(deployment.run, line))


def operations(deployment: Deployment, *, repeatable: bool) -> Iterator[Operation]:
    """Returns either the operations that cost the same each time, or the others in their order."""
    if repeatable:
        yield Operation("console overview", partial(poll_overview, deployment))
        yield from (read for read in reads(deployment) if is_uncached(read.name))
        return
    yield Operation("console group", partial(poll_group, deployment))
    yield from (read for read in reads(deployment) if not is_uncached(read.name))
    yield Operation("join", partial(join, deployment))
    for line in CHANGING_COMMANDS:
        name = "rsc " + line.removesuffix(" --yes --reason bench")
        if "MIGRATION" in line:
            status = "migrations orders"
            yield Operation(f"rsc {status}, during a resize", partial(deployment.run, status))
            migrations = deployment.request("GET", f"{MONITORED}/migrations")["migrations"]
            line = line.replace(
                "MIGRATION", migrations[-1]["reshardingId"] if migrations else "none"
            )
        yield Operation(name, partial(deployment.run, line))
