"""Metrics for `prometheus_client` and traces for OpenTelemetry."""

import asyncio
import re
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import prometheus_client
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample
from servers import Servers, free_port, http, is_listening, wait_until
from support import Program, Stream, running

import rsc

RULES = Path(__file__).parents[2] / "deploy/prometheus/rules.yml"
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture
def metrics_url() -> Iterator[str]:
    server, _ = prometheus_client.start_http_server(0, "127.0.0.1")
    yield f"http://127.0.0.1:{server.server_port}/metrics"
    server.shutdown()
    server.server_close()


def scrape(url: str, stream: Stream) -> list[Sample]:
    with urllib.request.urlopen(url) as response:
        families = text_string_to_metric_families(response.read().decode())
    samples = (sample for family in families for sample in family.samples)
    return [sample for sample in samples if sample.labels.get("stream") == stream.name]


def values(samples: list[Sample], name: str, **labels: str) -> list[float]:
    named = (sample for sample in samples if sample.name == f"rsc_client_{name}")
    return [sample.value for sample in named if labels.items() <= sample.labels.items()]


def test_scrape_has_the_series_of_all_alerts_until_the_clients_close(
    stream: Stream, metrics_url: str
) -> None:
    def handle(message: rsc.Message) -> None:
        if message.delivery_count == 1:
            raise ValueError

    with stream.producer() as producer, running(consumer := stream.consumer(), handle):
        producer.publish("a", 0)
        wait_until(stream.is_consumed)
        samples = scrape(metrics_url, stream)

    alerted = set(re.findall(r"rsc_client_(\w+)", RULES.read_text()))
    assert len(alerted) >= 8
    assert [name for name in alerted if not values(samples, name)] == []
    assert values(samples, "producer_refresh_total", outcome="failed") == [0]
    assert values(samples, "producer_failed_total", reason="unavailable") == [0]
    assert values(samples, "lease_remaining_seconds", group="g")[0] > 0
    assert values(samples, "messages_handled_total", outcome="done") == [1]
    assert values(samples, "messages_handled_total", outcome="failed") == [1]
    assert values(samples, "handler_seconds_count") == [2]
    for bound in "60", "+Inf":
        assert values(samples, "handler_seconds_bucket", le=bound) == [2]
    assert 0 < values(samples, "producer_publish_seconds_sum")[0] < 60

    def has_only_totals() -> bool:
        samples = scrape(metrics_url, stream)
        has_member = any("member" in sample.labels for sample in samples)
        return not has_member and not values(samples, "producer_routing_valid_seconds")

    # The closed clients still exist as Python objects.
    wait_until(has_only_totals)
    assert consumer.member_id is None
    assert values(scrape(metrics_url, stream), "producer_published_total") == [1]


def test_forked_child_reports_only_its_own_metrics(servers: Servers, stream: Stream) -> None:
    source = """
        import warnings
        from prometheus_client import REGISTRY

        def report(name):
            labels = {"stream": STREAM, "group": ""}
            print(name, REGISTRY.get_sample_value("rsc_client_producer_published_total", labels))

        warnings.simplefilter("ignore", DeprecationWarning)
        with rsc.Producer(STREAM, **URLS) as producer:
            producer.publish_batch([("a", 0)] * 5)
            if os.fork() == 0:
                report("inherited")
                with rsc.Producer(STREAM, **URLS) as own:
                    own.publish("a", 0)
                report("child")
                os._exit(0)
            os.wait()
            report("parent")
    """
    output = Program.start(servers, stream, source).finish()
    assert output.splitlines() == ["inherited None", "child 1.0", "parent 5.0"]


def test_lazy_imports_export_the_metrics_too(servers: Servers, stream: Stream) -> None:
    source = f"""
import rsc
from prometheus_client import generate_latest
with rsc.Producer({stream.name!r}, **{stream.urls!r}) as producer:
    producer.publish("a", 0)
    print(generate_latest().decode())
"""
    program = Program(*servers.spawn(sys.executable, "-X", "lazy_imports=all", "-c", source))
    assert "rsc_client_producer_published_total" in program.finish()


WEB_APPLICATION = """
import json, os, rsc
from prometheus_client import CollectorRegistry, Counter, make_wsgi_app, multiprocess

producer = rsc.Producer(os.environ["STREAM"])
requests = Counter("requests", "The application's own metric.", ["stream"])
registry = CollectorRegistry()
multiprocess.MultiProcessCollector(registry)

def app(environ, start_response):
    if environ["PATH_INFO"] == "/metrics":
        return make_wsgi_app(registry)(environ, start_response)
    requests.labels(os.environ["STREAM"]).inc()
    producer.publish("a", 0)
    start_response("200 OK", [])
    return [json.dumps(os.getpid()).encode()]
"""


def test_multiprocess_scrape_adds_up_all_gunicorn_workers(servers: Servers, stream: Stream) -> None:
    (servers.directory / "web.py").write_text(WEB_APPLICATION)
    (directory := servers.directory / "metrics").mkdir()
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    # Replacing the workers makes sure that at least three publish.
    options = f"--preload --workers 3 --max-requests 25 --bind 127.0.0.1:{port}"
    servers.spawn(
        *[sys.executable, "-m", "gunicorn", *options.split(), "web:app"],
        HOME=str(servers.directory),
        STREAM=stream.name,
        PROMETHEUS_MULTIPROC_DIR=str(directory),
        RSC_COORDINATOR=stream.urls["coordinator"],
        RSC_REDIS_URL=stream.urls["redis"],
    )
    wait_until(lambda: is_listening(port))

    workers = [http(url) for _ in range(60)]
    samples = scrape(f"{url}/metrics", stream)
    assert len(set(workers)) >= 3
    assert [sample.value for sample in samples if sample.name == "requests_total"] == [60]
    assert values(samples, "producer_published_total") == [60]
    assert values(samples, "producer_publish_seconds_count") == [60]
    assert values(samples, "producer_publish_seconds_bucket", le="+Inf") == [60]


def test_multiprocess_mode_drops_only_the_gauges_of_a_killed_process(
    servers: Servers, stream: Stream
) -> None:
    stream.publish("a")
    registry = prometheus_client.CollectorRegistry()
    MultiProcessCollector(registry, servers.directory)

    def start_consumer(member_id: str) -> Any:
        options = {**stream.urls, "member_id": member_id}
        source = f"import rsc; rsc.Consumer({stream.name!r}, 'g', **{options}).run(print)"
        variables = {"PROMETHEUS_MULTIPROC_DIR": str(servers.directory)}
        return servers.spawn(sys.executable, "-c", source, **variables)[0]

    def collect(name: str, **labels: str) -> list[float]:
        samples = [sample for family in registry.collect() for sample in family.samples]
        return values(samples, name, **labels)

    killed = start_consumer("killed")
    wait_until(lambda: collect("messages_handled_total", outcome="done") == [1])
    wait_until(lambda: collect("shards", member="killed", state="owned") == [1])
    killed.kill()
    killed.wait()
    start_consumer("next")
    wait_until(lambda: not collect("shards", member="killed"))
    assert collect("messages_handled_total", outcome="done") == [1]


def test_package_works_without_the_extras(servers: Servers, stream: Stream) -> None:
    source = f"""
import sys
sys.modules.update(opentelemetry=None, prometheus_client=None, pydantic=None, django=None)
import rsc
with rsc.Producer({stream.name!r}, **{stream.urls!r}) as producer:
    producer.publish("a", 0)
with rsc.Consumer({stream.name!r}, "g", **{stream.urls!r}) as consumer:
    consumer.run(lambda message: (consumer.stop(), message.data))
"""
    Program(*servers.spawn(sys.executable, "-c", source)).finish()
    assert stream.is_consumed()


class Tracing:
    """An SDK that keeps its spans in memory."""

    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = self.provider.get_tracer("test")

    def publish(self, stream: Stream, keys: str) -> trace.SpanContext:
        with self.tracer.start_as_current_span("request") as span:
            stream.publish(keys)
        return span.get_span_context()

    def consumer_spans(self) -> list[ReadableSpan]:
        spans = self.exporter.get_finished_spans()
        return [span for span in spans if span.kind == trace.SpanKind.CONSUMER]


@pytest.fixture
def tracing(monkeypatch: pytest.MonkeyPatch) -> Tracing:
    # `set_tracer_provider` cannot be undone.
    tracing = Tracing()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: tracing.provider)
    return tracing


def trace_fields(stream: Stream) -> list[dict[bytes, bytes]]:
    entries = (fields for _, fields in stream.redis.xrange(f"{stream.name}:0"))
    return [{name: entry[name] for name in entry if b"trace" in name} for entry in entries]


def test_handler_continues_the_trace_of_the_publisher(
    stream: Stream, kind: str, tracing: Tracing
) -> None:
    request = tracing.publish(stream, "a")
    current: list[trace.SpanContext] = []

    def handle(message: rsc.Message) -> None:
        current.append(trace.get_current_span().get_span_context())
        if len(current) < 3:
            raise ValueError if len(current) == 1 else rsc.Declined(0)

    async def handle_async(message: rsc.Message) -> None:
        await asyncio.sleep(0)
        handle(message)

    with running(getattr(stream, kind)(), handle if kind == "consumer" else handle_async):
        wait_until(stream.is_consumed)

    failed, declined, done = spans = tracing.consumer_spans()
    assert [span.context for span in spans] == current
    for span in spans:
        assert span.parent and span.parent.span_id == request.span_id
        assert span.parent.trace_id == request.trace_id
    assert not failed.status.is_ok and declined.status.is_ok and done.status.is_ok
    assert failed.attributes and failed.attributes["error.type"] == "ValueError"
    assert done.name == f"process {stream.name}"
    assert done.attributes and done.attributes["messaging.consumer.group.name"] == "g"


def test_batch_span_links_to_each_publisher(stream: Stream, tracing: Tracing) -> None:
    requests = [tracing.publish(stream, key).span_id for key in "ab"]
    with running(stream.consumer(), lambda messages: None, batch=10):
        wait_until(stream.is_consumed)
    spans = tracing.consumer_spans()
    assert all(span.parent is None for span in spans)
    assert sorted(link.context.span_id for span in spans for link in span.links) == sorted(requests)


def test_block_of_a_delivery_continues_the_trace(stream: Stream, tracing: Tracing) -> None:
    request = tracing.publish(stream, "a")
    with stream.consumer() as consumer, tracing.tracer.start_as_current_span("poll") as poll:
        with pytest.raises(KeyError), next(consumer):
            assert trace.get_current_span().get_span_context().trace_id == request.trace_id
            raise KeyError
        assert trace.get_current_span() is poll
    [span] = tracing.consumer_spans()
    assert not span.status.is_ok


def test_publish_stores_the_given_context_or_the_current_one(stream: Stream) -> None:
    headers = {"traceparent": TRACEPARENT, "tracestate": "a=b"}
    remote = trace.get_current_span(TraceContextTextMapPropagator().extract(headers))
    with stream.producer() as producer:
        producer.publish("a", 0)
        with trace.use_span(remote):
            producer.publish("a", 0)
            producer.publish("a", 0, traceparent="own")
    assert trace_fields(stream) == [
        {},
        {b"rsc-traceparent": TRACEPARENT.encode(), b"rsc-tracestate": b"a=b"},
        {b"rsc-traceparent": b"own"},
    ]


def test_malformed_context_starts_a_new_trace(stream: Stream, tracing: Tracing) -> None:
    for traceparent in b"", b"\xff", b"00-zz", TRACEPARENT.encode() * 1000:
        stream.redis.xadd(f"{stream.name}:0", {"n": "0", "rsc-traceparent": traceparent})
    with running(stream.consumer(), lambda message: None):
        wait_until(stream.is_consumed)
    assert [span.parent for span in tracing.consumer_spans()] == [None] * 4


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (TraceContextTextMapPropagator, "inject"),
        (TraceContextTextMapPropagator, "extract"),
        (SimpleSpanProcessor, "on_start"),
        (SimpleSpanProcessor, "on_end"),
    ],
)
def test_faulty_tracing_fails_no_message(
    stream: Stream, tracing: Tracing, monkeypatch: pytest.MonkeyPatch, owner: type, method: str
) -> None:
    calls: list[object] = []

    def fail(*arguments: Any, **options: Any) -> None:
        calls.append(arguments)
        raise RuntimeError

    monkeypatch.setattr(owner, method, fail)
    stream.publish("a")
    deliveries: list[int] = []
    with running(stream.consumer(), lambda message: deliveries.append(message.delivery_count)):
        wait_until(stream.is_consumed)
    assert calls and deliveries == [1]
