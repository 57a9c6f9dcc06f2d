"""Reads the options of each language from its source, so that nothing has to be built."""

import ast
import re
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
JAVA = "java/client/src/main/java/dev/rsc"
SPRING = "java/spring-boot-starter/src/main/java/dev/rsc/spring"
CONSUMER_BUILDER = "crates/client/src/consumer/builder.rs"
PRODUCER_BUILDER = "crates/client/src/producer/builder.rs"
GROUP_BUILDER = "crates/client/src/group/builder.rs"
CORE_SETTINGS = "crates/consumer-core/src/model/settings.rs"
REDIS_SETTINGS = "crates/redis/src/config/settings.rs"

# Each option's name, with its documentation.
Options = dict[str, str]


def read(path: str) -> str:
    return (ROOT / path).read_text()


def find(path: str, pattern: str) -> str:
    """Returns the group of `pattern`, in which a dot also matches a line break."""
    match = re.search(pattern, read(path), re.DOTALL | re.MULTILINE)
    if match is None:
        raise LookupError(f"{path} has no match for {pattern}")
    return match[1]


def without(options: Options, *names: str) -> Options:
    return {name: text for name, text in options.items() if name not in names}


def common(clients: Iterable[Options]) -> Options:
    """Returns the names that all `clients` have."""
    return dict.fromkeys(set.intersection(*map(set, clients)), "")


def python_function(module: str, owner: str, name: str) -> ast.FunctionDef:
    nodes = ast.parse(read(f"python/rsc/{module}.py")).body
    [cls] = [node for node in nodes if isinstance(node, ast.ClassDef) and node.name == owner]
    [function] = [node for node in cls.body if getattr(node, "name", None) == name]
    return function


def python_functions(section: str) -> list[ast.FunctionDef]:
    return [
        python_function(*place)
        for place in {
            "Consumer": [
                ("_base_consumer", "BaseConsumer", "__init__"),
                ("_consumer", "Consumer", "run_batches"),
                ("_async_consumer", "AsyncConsumer", "run_batches"),
            ],
            "Producer": [("_producer", "BaseProducer", "__init__")],
            "Group": [("_group", "BaseGroup", "__init__")],
            "Redis settings": [("_settings", "RedisSettings", "__init__")],
        }[section]
    ]


def python_defaults(section: str) -> dict[str, str]:
    """Returns the expression after each optional argument."""
    defaults = {}
    for function in python_functions(section):
        arguments = function.args
        optional = arguments.args[len(arguments.args) - len(arguments.defaults) :]
        names = [argument.arg for argument in optional + arguments.kwonlyargs]
        values = map(ast.unparse, arguments.defaults + arguments.kw_defaults)
        defaults.update(zip(names, values, strict=True))
    return defaults


def python(section: str) -> Options:
    docstring = ast.get_docstring(python_functions(section)[0]) or ""
    described = dict(re.findall(r"^    (\w+): (.*(?:\n        .*)*)", docstring, re.MULTILINE))
    names = [*python_defaults(section), *(["urls"] if section == "Redis settings" else [])]
    return {name: described.get(name, "") for name in names}


def documented(source: str, declaration: str) -> Options:
    """Returns the name in each `declaration`, with the `/** */` comment before it."""
    pattern = rf"(?:/\*\*((?:(?!\*/).)*)\*/\s*)?^{declaration}"
    return {name: text for text, name in re.findall(pattern, source, re.DOTALL | re.MULTILINE)}


def node(module: str, interface: str) -> Options:
    body = find(f"node/src/{module}.ts", rf"^export interface {interface}\b(.*?)^}}")
    return documented(body, r"  (\w+)\??:")


def java(class_name: str, returning: str = "Builder") -> Options:
    return documented(
        read(f"{JAVA}/{class_name}.java"), rf" +public (?:static )?{returning} (\w+)\("
    )


def go_options(kind: str) -> Options:
    """Returns the functions that return an option of this kind, such as `ConsumerOption`."""
    pattern = rf"((?:^//.*\n)+)func (With\w+)\(.*?\) {kind} {{"
    return {name: text for text, name in re.findall(pattern, read("go/options.go"), re.MULTILINE)}


def go_fields(struct: str) -> Options:
    body = find("go/settings.go", rf"^type {struct} struct {{(.*?)^}}")
    return {
        name: text for text, name in re.findall(r"((?:^\t//.*\n)+)\t(\w+) ", body, re.MULTILINE)
    }


def property_name(prefix: str, camel_case: str) -> str:
    return prefix + re.sub("[A-Z]", r"-\g<0>", camel_case).lower()


def spring(file: str, record: str, prefix: str) -> Options:
    path = f"{SPRING}/{file}.java"
    described = dict(re.findall(r"@param (\w+) (.*)", read(path)))
    components = re.findall(r"(\w+)(?:,|$)", find(path, rf"record {record}\((.*?)\) {{"))
    return {property_name(prefix, name): described.get(name, "") for name in components}


def listener_attributes() -> Options:
    """Returns the attributes of `@RscListener`, named like the properties that they override."""
    attributes = documented(read(f"{SPRING}/RscListener.java"), r" +String (\w+)\(\)")
    optional = without(attributes, "stream", "group")
    return {property_name("rsc.consumer.", name): text for name, text in optional.items()}


def rust_builder(path: str) -> Options:
    """Leaves out the methods with an attribute, which are hidden from the documentation."""
    methods = re.findall(r"((?:^ +///.*\n)+) +pub fn (\w+)(?:<.*>)?\(\s*mut self", read(path), re.M)
    return {name: text for text, name in methods if name != "stream"}


def rust_fields(path: str, struct: str, prefix: str = "") -> Options:
    body = find(path, rf"^pub struct {struct} {{(.*?)^}}")
    return {prefix + name: "" for name in re.findall(r"pub (\w+):", body)}


def flags(heading: str) -> Options:
    """Reads the CLI reference, which is generated from the commands' definitions."""
    body = find("docs/reference/cli.md", rf"^### {heading}\n(.*?)(?:^#|\Z)")
    return dict(re.findall(r"^\| `(--[\w-]+).*?` \| (.*) \|", body, re.MULTILINE))


def options() -> dict[str, dict[str, Options]]:
    """Returns the options for each section of the reference, by language.

    In Python and Rust, each client declares the options of "All clients" again.
    """
    python_clients = {section: python(section) for section in ("Consumer", "Producer", "Group")}
    rust_clients = {
        "Consumer": without(rust_builder(CONSUMER_BUILDER), "group"),
        "Producer": rust_builder(PRODUCER_BUILDER),
        # The other languages accept `redis` here, and ignore it.
        "Group": without(rust_builder(GROUP_BUILDER), "group") | {"redis": ""},
    }
    shared = ("coordinator", "credentials", "coordinator_ca_file", "redis")
    node_shared = node("settings", "ConnectionOptions")
    node_timeout = {"commandTimeout": node_shared.pop("commandTimeout")}
    go_shared = go_options("Option")
    go_timeout = {"WithCommandTimeout": go_shared.pop("WithCommandTimeout")}
    client_flags = without(flags("Client options"), "--status-listen")
    redis_flags = [flag for flag in client_flags if flag.startswith(("--redis-", "--sentinel-"))]
    produce_flags = flags("rsc produce")
    return {
        "Consumer": {
            "Python": without(python_clients["Consumer"], *shared),
            "Node": node("settings", "ConsumerOptions")
            | node_timeout
            | node("consumer", "RunOptions")
            | node("consumer", "BatchOptions"),
            "Java": without(java("RscConsumer"), "builder"),
            "Spring Boot": spring("ConsumerProperties", "ConsumerProperties", "rsc.consumer."),
            "Go": go_options("ConsumerOption") | go_timeout,
            "Rust": without(rust_clients["Consumer"], *shared),
            "Command": without(flags("Consumer options"), "--log", "--log-filter", "--log-format")
            | {"--concurrency": flags("rsc sidecar")["--concurrency"]},
        },
        "Producer": {
            "Python": without(python_clients["Producer"], *shared),
            "Node": node("settings", "ProducerOptions") | node_timeout,
            "Java": without(java("RscProducer"), "builder"),
            "Spring Boot": spring("RscProperties", "Producer", "rsc.producer."),
            "Go": go_options("ProducerOption") | go_timeout,
            "Rust": without(rust_clients["Producer"], *shared),
            "Command": {
                flag: produce_flags[flag]
                for flag in ("--publish-timeout", "--command-timeout", "--max-message-size")
            },
        },
        "Group": {
            "Python": without(python_clients["Group"], *shared),
            "Node": node("settings", "GroupOptions"),
            "Java": without(java("RscGroup"), "builder"),
            "Go": go_options("GroupOption"),
            "Rust": without(rust_clients["Group"], *shared),
        },
        "All clients": {
            "Python": common(python_clients.values()),
            "Node": node_shared,
            "Java": java("ClientBuilder", returning="B"),
            "Spring Boot": spring("CoordinatorProperties", "CoordinatorProperties", "rsc.")
            | without(spring("RscProperties", "RscProperties", "rsc."), "rsc.producer"),
            "Go": go_shared,
            "Rust": common(rust_clients.values()),
            "Command": without(client_flags, *redis_flags),
        },
        "Redis settings": {
            "Python": python("Redis settings"),
            "Node": node("settings", "RedisSettings"),
            "Java": java("RedisSettings", returning="RedisSettings"),
            "Spring Boot": spring("RedisProperties", "RedisProperties", "rsc.redis."),
            "Go": go_fields("RedisSettings"),
            # Only the client itself sets `scripts` and `names`.
            "Rust": without(
                rust_fields(REDIS_SETTINGS, "ConnectionSettings"), "tls", "scripts", "names"
            )
            | rust_fields("crates/redis/src/config/tls.rs", "TlsSettings", "tls."),
            "Command": {flag: client_flags[flag] for flag in redis_flags},
        },
    }


def initial_values(path: str, function: str) -> list[tuple[str, str]]:
    """Returns the fields that a Rust `function` sets to a number, a duration or an `Option`."""
    body = find(path, rf"fn {function}\(.*?{{(.*?)^    }}")
    return re.findall(r"^ +(\w+): (None|Some\(.*|\d.*|Duration::.*),$", body, re.MULTILINE)


def constant(path: str, name: str) -> str:
    return find(path, rf"\b{name}\b(?:: \w+)? = ([^;\n]+)")


def defaults_in_code() -> dict[str, list[tuple[str, str]]]:
    """Returns the expressions that the clients use as defaults, with their options' names.

    The Rust client applies most defaults for all languages. A binding has a copy where it needs
    the value itself.
    """
    properties = f"{SPRING}/ConsumerProperties.java"
    python_consumer = "python/rsc/_base_consumer.py"
    # Constants replace these two.
    replaced = ("concurrency", "drain_timeout")
    initial = initial_values(CORE_SETTINGS, "default") + initial_values(CONSUMER_BUILDER, "builder")
    defaults = {
        "Consumer": [
            *[(name, value) for name, value in initial if name not in replaced],
            ("concurrency", constant(CONSUMER_BUILDER, "DEFAULT_CONCURRENCY")),
            ("concurrency", constant(python_consumer, "_DEFAULT_CONCURRENCY")),
            ("drain_timeout", constant(CORE_SETTINGS, "DEFAULT_DRAIN_TIMEOUT")),
            ("drain_timeout", constant(properties, "DEFAULT_DRAIN_TIMEOUT")),
            ("handler_timeout", constant(properties, "DEFAULT_HANDLER_TIMEOUT")),
            ("will", find(CONSUMER_BUILDER, r"wants_will: (true|false)")),
            ("max_messages", constant(python_consumer, "DEFAULT_MAX_MESSAGES")),
            ("max_messages", constant("node/src/consumer.ts", "DEFAULT_MAX_MESSAGES")),
            ("max_messages", constant("go/settings.go", "defaultMaxMessages")),
            ("max_messages", find(properties, r'"(\d+)"\) int maxMessages')),
            ("per_key", find("node/src/consumer.ts", r"perKey = (\w+)")),
            ("handle_signals", find("node/src/consumer.ts", r"handleSignals = (\w+)")),
            ("handle_signals", constant(f"{JAVA}/RscConsumer.java", "hasShutdownHook")),
            ("order", find("crates/client/src/options.rs", r'None \| Some\(("\w+")\) => Order')),
            ("ack_mode", find("crates/client/src/options.rs", r'None \| Some\(("\w+")\) => Ack')),
        ],
        "Producer": [
            *initial_values(PRODUCER_BUILDER, "default"),
            *initial_values("crates/client/src/state/producer/mod.rs", "default"),
            ("max_message_size", constant(PRODUCER_BUILDER, "MAX_MESSAGE_SIZE")),
        ],
        "Group": initial_values(GROUP_BUILDER, "default"),
        "All clients": [
            ("rsc.auto-startup", find(f"{SPRING}/RscProperties.java", r'"(\w+)"\) boolean auto'))
        ],
        "Redis settings": [
            (name, value)
            for name, value in initial_values(REDIS_SETTINGS, "new")
            if value != "None"
        ],
    }
    for section in ("Consumer", "Producer", "Group", "Redis settings"):
        for name, value in python_defaults(section).items():
            # `None` leaves the choice to the Rust client, and the constant is listed above.
            if value not in ("None", "base.DEFAULT_MAX_MESSAGES"):
                defaults[section].append((name, value))
    return defaults
