"""Compares rsc with other libraries in Java, Go, Node and Python. Run it with `make compare`."""

import argparse
import contextlib
import json
import platform
import signal
import statistics
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import chart
import classpaths
import jetstream
from broker import start_broker
from scenarios import SCENARIOS, Figure, Sample, by_figure
from trial import (
    BASELINE_SUFFIX,
    HERE,
    Contender,
    as_baseline,
    go_command,
    java_command,
    rsc_in_go,
    rsc_in_java,
    rsc_in_node,
    rsc_in_python,
)

NODE_PACKAGES = {"groupmq": "1.1.0", "ioredis": "6.2.0"}
PYTHON_PACKAGES = {"faststream": "0.7.9", "redis": "8.2.1", "hiredis": "3.5.0"}
# The columns of each table, and the name of its chart.
TABLES = {
    "comparison-java.svg": ["rsc, Java", "Parallel Consumer", "Spring Kafka"],
    "comparison-go.svg": ["rsc, Go", "NATS JetStream"],
    "comparison.svg": ["rsc, Node", "groupmq", "rsc, Python", "FastStream"],
}
# It would take groupmq and FastStream many minutes.
ONLY_IN_JAVA = "long-drain"
# As shares of Parallel Consumer's rate.
JAVA_TARGETS = {SCENARIOS["drain"].title: 2.0, SCENARIOS["long-drain"].title: 1.5}
# As shares of NATS's rate.
GO_TARGETS = {SCENARIOS["drain"].title: 2.0}


@dataclass(frozen=True)
class Lineup:
    """The contenders in one language, and the versions of what they run on."""

    contenders: list[Contender]
    versions: dict[str, str]


def version_output(program: str | Path) -> str:
    return subprocess.check_output([program, "--version"], text=True).strip()


@contextlib.contextmanager
def java_lineup(build: Path, work: Path) -> Iterator[Lineup]:
    ours = rsc_in_java(build, work)
    parallel_jars = classpaths.fetch("parallel-consumer", work)
    parallel_command = java_command("OnParallelConsumer", [parallel_jars / "*"], work)
    spring_jars = classpaths.fetch("spring-kafka", work)
    spring_command = java_command("OnSpringKafka", [spring_jars / "*"], work)
    with start_broker(work) as broker:
        parallel = Contender("Parallel Consumer", parallel_command, build, broker=broker)
        # Each of its handlers needs a partition.
        spring = replace(
            parallel, name="Spring Kafka", command=spring_command, shards=parallel.concurrency
        )
        versions = {
            "Java": version_output("java").split()[1],
            "Kafka": broker.version,
            parallel.name: classpaths.version(parallel_jars, "parallel-consumer-core"),
            spring.name: classpaths.version(spring_jars, "spring-kafka"),
        }
        yield Lineup([ours, parallel, spring], versions)


@contextlib.contextmanager
def go_lineup(build: Path, work: Path) -> Iterator[Lineup]:
    server = jetstream.install_server(work)
    nats = Contender("NATS JetStream", go_command("nats", work), build, nats_server=server)
    go_version = subprocess.check_output(["go", "env", "GOVERSION"], text=True).strip()
    versions = {"Go": go_version.removeprefix("go"), "NATS": jetstream.VERSION}
    yield Lineup([rsc_in_go(build, work), nats], versions)


@contextlib.contextmanager
def node_lineup(build: Path, work: Path) -> Iterator[Lineup]:
    packages = [f"{name}@{version}" for name, version in NODE_PACKAGES.items()]
    options = ["--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error", "--save-exact"]
    install = ["npm", "install", "--prefix", work, *options, *packages]
    subprocess.run(install, stdout=sys.stderr, check=True)
    groupmq = Contender("groupmq", ("node", HERE / "application.mjs", "groupmq", work), build)
    versions = {"Node": version_output("node").removeprefix("v"), **NODE_PACKAGES}
    yield Lineup([rsc_in_node(build), groupmq], versions)


@contextlib.contextmanager
def python_lineup(build: Path, _work: Path) -> Iterator[Lineup]:
    packages = [f"{name}=={version}" for name, version in PYTHON_PACKAGES.items()]
    install = [HERE.parents[2] / "scripts/install-pip-packages", *packages]
    python = Path(subprocess.check_output(install, text=True).strip(), "python")
    faststream = Contender("FastStream", (python, HERE / "application.py", "faststream"), build)
    versions = {"Python": platform.python_version(), **PYTHON_PACKAGES}
    yield Lineup([rsc_in_python(build), faststream], versions)


LANGUAGES = {"java": java_lineup, "go": go_lineup, "node": node_lineup, "python": python_lineup}


class Record:
    """The samples and versions so far. They are saved, so that a later run can add to them."""

    def __init__(self, path: Path, append: bool) -> None:
        saved = json.loads(path.read_text()) if append and path.exists() else {}
        self.samples = [Sample(*sample) for sample in saved.get("samples", [])]
        self.versions: dict[str, str] = saved.get("versions", {})
        self._path = path

    def add(self, samples: list[Sample]) -> None:
        self.samples += samples
        self._path.write_text(json.dumps({"samples": self.samples, "versions": self.versions}))


def markdown(rows: list[list[str]]) -> str:
    header, *body = rows
    alignments = ["---", *("---:" for _ in header[1:])]
    return "".join(f"| {' | '.join(row)} |\n" for row in (header, alignments, *body))


def medians(samples: list[Sample], columns: list[str]) -> dict[Figure, dict[str, float]]:
    relevant = [sample for sample in samples if sample.contender in columns]
    return {
        figure: {name: statistics.median(results[name]) for name in columns if name in results}
        for figure, results in by_figure(relevant).items()
    }


def table(columns: list[str], results: dict[Figure, dict[str, float]]) -> str:
    rows = [["Work", *columns]]
    for figure, values in results.items():
        cells = (figure.format(values[name]) if name in values else "" for name in columns)
        rows.append([f"{figure.title}: {figure.quantity}", *cells])
    return markdown(rows)


def ratio_table(samples: list[Sample], ours: str, theirs: str, targets: dict[str, float]) -> str:
    """Divides the rates of the same round, because the machine's speed can change."""
    rows = [[f"Rate of {ours}, as a share of {theirs}'s", "Median", "Target", "Each round"]]
    for figure, results in by_figure(samples).items():
        if figure.is_rate and len(results.get(ours, ())) == len(results.get(theirs, ())) > 0:
            ratios = [
                our / their for our, their in zip(results[ours], results[theirs], strict=True)
            ]
            rounds = ", ".join(f"{ratio:.0%}" for ratio in ratios)
            target = f"{targets[figure.title]:.0%}" if figure.title in targets else ""
            rows.append([figure.title, f"{statistics.median(ratios):.0%}", target, rounds])
    return markdown(rows) if rows[1:] else ""


def write_report(record: Record, work: Path) -> None:
    parts = []
    for chart_name, columns in TABLES.items():
        if results := medians(record.samples, columns):
            parts.append(table(columns, results))
            (work / chart_name).write_text(chart.draw(results))
    parts.append(ratio_table(record.samples, "rsc, Java", "Parallel Consumer", JAVA_TARGETS))
    parts.append(ratio_table(record.samples, "rsc, Java", f"rsc, Java{BASELINE_SUFFIX}", {}))
    parts.append(ratio_table(record.samples, "rsc, Go", "NATS JetStream", GO_TARGETS))
    versions = ", ".join(f"{name} {version}" for name, version in record.versions.items())
    report = "\n".join([*filter(None, parts), f"Versions: {versions}\n"])
    (work / "comparison.md").write_text(report)
    print(f"\n{report}The tables and charts are in {work}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("build", type=Path, help="a directory from scripts/build-clients")
    parser.add_argument("work", type=Path, help="gets the other libraries, and the results")
    parser.add_argument("--rounds", type=int, default=3, help="each result is their median")
    parser.add_argument("--language", choices=LANGUAGES, action="append", help="default: all")
    parser.add_argument("--scenario", choices=SCENARIOS, action="append", help="default: all")
    parser.add_argument("--append", action="store_true", help="keep the last run's results")
    parser.add_argument("--without", action="append", default=[], help="a contender's name")
    parser.add_argument("--baseline", type=Path, help="an older build, whose Java takes turns too")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if arguments.scenario == [ONLY_IN_JAVA] and "java" not in (arguments.language or LANGUAGES):
        parser.error(f"{ONLY_IN_JAVA} runs only in Java")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    # The default action would leave the workers running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    build = arguments.build.resolve()
    work = arguments.work.resolve()
    record = Record(work / "samples.json", arguments.append)
    record.versions["rsc"] = version_output(build / "rsc").split()[1]
    record.versions["Redis"] = version_output("redis-server").split()[2].removeprefix("v=")
    for language in arguments.language or LANGUAGES:
        with LANGUAGES[language](build, work) as lineup:
            record.versions |= lineup.versions
            contenders = [each for each in lineup.contenders if each.name not in arguments.without]
            if arguments.baseline and language == "java":
                old = rsc_in_java(arguments.baseline.resolve(), work / "baseline")
                contenders.append(as_baseline(old))
            for name in arguments.scenario or SCENARIOS:
                if name != ONLY_IN_JAVA or language == "java":
                    record.add(SCENARIOS[name].measure(contenders, arguments.rounds))
    write_report(record, work)


if __name__ == "__main__":
    main()
