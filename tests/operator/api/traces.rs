//! Trace export over OTLP.

use std::sync::{Arc, Mutex};

use actix_web::web::{Bytes, Data};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use reqwest::Method;
use rsc_testkit::{Daemon, Member, RedisServer, join_request, wait_until};

/// The data received by the test's OTLP collector.
#[derive(Default)]
struct Collected {
    spans: Mutex<Vec<Span>>,
    services: Mutex<Vec<String>>,
}

impl Collected {
    fn spans(&self) -> Vec<Span> {
        self.spans.lock().unwrap().clone()
    }
}

async fn receive(request: HttpRequest, body: Bytes, collected: Data<Collected>) -> HttpResponse {
    assert_eq!(request.headers().get("content-type").unwrap(), "application/x-protobuf");
    for resource_spans in ExportTraceServiceRequest::decode(body).unwrap().resource_spans {
        for attribute in resource_spans.resource.unwrap().attributes {
            if attribute.key == "service.name"
                && let Some(Value::StringValue(name)) = attribute.value.unwrap().value
            {
                collected.services.lock().unwrap().push(name);
            }
        }
        for scope in resource_spans.scope_spans {
            collected.spans.lock().unwrap().extend(scope.spans);
        }
    }
    HttpResponse::Ok().finish()
}

/// Starts a receiver; it ends with the test's runtime.
fn collector() -> (Arc<Collected>, String) {
    let collected = Arc::new(Collected::default());
    let data = Data::from(Arc::clone(&collected));
    let server = HttpServer::new(move || {
        App::new().app_data(data.clone()).route("/v1/traces", web::post().to(receive))
    })
    .workers(1)
    .disable_signals()
    .bind("127.0.0.1:0")
    .unwrap();
    let address = server.addrs()[0];
    actix_web::rt::spawn(server.run());
    (collected, format!("http://{address}"))
}

fn attribute(span: &Span, name: &str) -> Option<String> {
    let attribute = span.attributes.iter().find(|attribute| attribute.key == name)?;
    match attribute.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::IntValue(number) => Some(number.to_string()),
        _ => None,
    }
}

#[actix_web::test]
async fn exports_request_transaction_and_redis_spans() {
    let (collected, endpoint) = collector();
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).long_lease().set("telemetry", "otlp-endpoint", &endpoint).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let path = format!("{}/members/m/heartbeat", rsc_testkit::group_path(&group));
    let caller = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
    let request = api
        .request(Method::POST, &path)
        .header("traceparent", format!("00-{}-{}-01", caller.0, caller.1))
        .header("x-request-id", "of-the-test")
        .json(&join_request("m"));
    assert!(api.send(request).await.status.is_success());
    api.get("/coord/v1/streams/none/groups/none").await;
    // Shutdown flushes the exporter.
    daemon.terminate();
    assert_eq!(daemon.wait_for_exit().code(), Some(0));

    let spans = collected.spans();
    let hex = |id: &[u8]| id.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let request =
        spans.iter().find(|span| attribute(span, "request_id").as_deref() == Some("of-the-test")).unwrap();
    assert_eq!(request.name, "POST heartbeat");
    assert_eq!((hex(&request.trace_id), hex(&request.parent_span_id)), (caller.0.into(), caller.1.into()));
    assert_eq!(attribute(request, "http.route").as_deref(), Some("heartbeat"));
    assert_eq!(attribute(request, "http.response.status_code").as_deref(), Some("200"));
    let children =
        |of: &Span| spans.iter().filter(|span| span.parent_span_id == of.span_id).collect::<Vec<_>>();
    let txn = *children(request).iter().find(|span| span.name == "txn").unwrap();
    assert_eq!(attribute(txn, "rsc.stream").as_deref(), Some("orders"));
    assert_eq!(attribute(txn, "rsc.outcome").as_deref(), Some("done"));
    let redis_calls = children(txn);
    for name in ["lock_and_load", "commit"] {
        let call = redis_calls
            .iter()
            .find(|span| span.name == name)
            .unwrap_or_else(|| panic!("{name}: {redis_calls:?}"));
        assert_eq!(attribute(call, "db.system.name").as_deref(), Some("redis"));
    }
    let rejected =
        spans.iter().find(|span| attribute(span, "error.type").as_deref() == Some("GROUP_NOT_FOUND"));
    assert_eq!(rejected.unwrap().name, "GET group");
    assert!(collected.services.lock().unwrap().iter().all(|name| name == "redis-stream-coordinator"));
}

#[actix_web::test]
async fn periodic_requests_and_background_work_start_no_trace() {
    let (collected, endpoint) = collector();
    let redis = RedisServer::start();
    let mut daemon = Daemon::redis(&redis).long_lease().set("telemetry", "otlp-endpoint", &endpoint).start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    let mut member = Member::new(&api, &group, "m");
    member.heartbeat().await;
    member.heartbeat().await;
    let group_routing = format!("{}/producer-routing", rsc_testkit::group_path(&group));
    for path in ["/livez", "/readyz", "/metrics", "/coord/v1/streams/orders/producer-routing", &group_routing]
    {
        assert!(api.request(Method::GET, path).send().await.unwrap().status().is_success(), "{path}");
    }
    daemon.terminate();
    assert_eq!(daemon.wait_for_exit().code(), Some(0));

    let spans = collected.spans();
    let roots = spans.iter().filter(|span| span.parent_span_id.is_empty());
    assert_eq!(roots.map(|span| span.name.as_str()).collect::<Vec<_>>(), ["POST create_stream"]);
    assert!(spans.iter().any(|span| span.name == "create"), "{spans:?}");
}

#[actix_web::test]
async fn tolerates_unreachable_collector() {
    let mut daemon = Daemon::memory()
        .env("OTEL_BSP_SCHEDULE_DELAY", "100")
        .set("telemetry", "otlp-endpoint", "http://127.0.0.1:9")
        .start();
    let api = daemon.api();
    let group = api.create_stream("orders", 2).await;
    Member::new(&api, &group, "m").heartbeat().await;
    wait_until("the export error is logged", async || daemon.log().contains("opentelemetry")).await;
    daemon.terminate();
    assert_eq!(daemon.wait_for_exit().code(), Some(0));
}
