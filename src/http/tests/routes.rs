//! Routing, error handling and OpenAPI coverage.

use std::collections::BTreeSet;

use actix_web::body::to_bytes;
use actix_web::dev::Service;
use actix_web::http::{Method, StatusCode};
use actix_web::middleware::from_fn;
use actix_web::test::{TestRequest, call_and_read_body_json, init_service};
use actix_web::{App, HttpResponse, web};
use rsc_protocol::{ErrorBody, ErrorCode};
use serde_json::Value;

use super::{application, state};
use crate::http::error::ApiError;
use crate::http::middleware::observe::observe;
use crate::http::middleware::request_id::X_REQUEST_ID;
use crate::http::route_spec::{LOGIN, RouteSpec, Scope, UNKNOWN};
use crate::http::routes::{self, Route};

async fn panics_immediately() -> HttpResponse {
    panic!("secret of src/somewhere.rs")
}

async fn panics_later() -> HttpResponse {
    tokio::task::yield_now().await;
    let text = String::from("formatted secret");
    panic!("{text}")
}

async fn panics_with_non_string() -> HttpResponse {
    std::panic::panic_any(17_u8)
}

async fn fails() -> Result<String, ApiError> {
    Err(ApiError::new(ErrorCode::InternalError, "secret cause"))
}

async fn body_of(response: HttpResponse) -> ErrorBody {
    serde_json::from_slice(&to_bytes(response.into_body()).await.unwrap()).unwrap()
}

#[actix_web::test]
async fn internal_errors_reveal_only_request_id() {
    let app = App::new()
        .wrap(from_fn(observe))
        .route("/immediately", web::get().to(panics_immediately))
        .route("/later", web::get().to(panics_later))
        .route("/non-string", web::get().to(panics_with_non_string))
        .route("/fails", web::get().to(fails))
        .route("/fine", web::get().to(|| async { "fine" }));
    let app = init_service(app).await;
    for path in ["/immediately", "/later", "/non-string", "/fails"] {
        let request = TestRequest::get().uri(path).insert_header((X_REQUEST_ID, "req-17")).to_request();
        let response = match app.call(request).await {
            Ok(response) => response.into_parts().1,
            Err(error) => error.error_response(),
        };
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR, "{path}");
        assert_eq!(response.headers().get(X_REQUEST_ID).unwrap(), "req-17", "{path}");
        let body = body_of(response).await;
        assert_eq!(body.error_code, ErrorCode::InternalError, "{path}");
        assert!(
            body.message.contains("req-17") && !body.message.contains("secret"),
            "{path}: {}",
            body.message
        );

        let fine = app.call(TestRequest::get().uri("/fine").to_request()).await.unwrap();
        assert_eq!(fine.status(), StatusCode::OK, "after {path}");
        assert!(fine.headers().contains_key(X_REQUEST_ID));
    }
}

#[actix_web::test]
async fn internal_error_keeps_in_doubt_hint() {
    let handler = async || {
        let mut error = ApiError::internal("secret cause");
        error.in_doubt_hint = Some("may have been deleted".to_owned());
        Err::<String, _>(error)
    };
    let app = init_service(App::new().wrap(from_fn(observe)).default_service(web::to(handler))).await;
    let body: ErrorBody = call_and_read_body_json(&app, TestRequest::default().to_request()).await;
    assert!(body.in_doubt && body.message.contains("may have been deleted"), "{body:?}");
    assert!(!body.message.contains("secret"), "{body:?}");
}

#[actix_web::test]
async fn rejects_unsupported_methods() {
    let app = init_service(application(state(true))).await;
    let root = "/coord/v1";
    for (path, methods) in [
        ("/livez".to_owned(), "GET, HEAD"),
        ("/readyz".to_owned(), "GET, HEAD"),
        ("/metrics".to_owned(), "GET, HEAD"),
        ("/console".to_owned(), "GET, HEAD"),
        ("/console/console.js".to_owned(), "GET, HEAD"),
        (format!("{root}/streams/p"), "POST, DELETE"),
        (format!("{root}/streams/"), "POST, DELETE"),
        (format!("{root}/auth/login"), "POST"),
        (format!("{root}/auth/logout"), "POST"),
        (format!("{root}/monitoring/session"), "GET, HEAD"),
        (format!("{root}/monitoring/audit"), "GET, HEAD"),
        (format!("{root}/monitoring/compatibility"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/members/m"), "DELETE"),
        (format!("{root}/streams/p/scale"), "POST"),
        (format!("{root}/streams/p/groups/g/scale"), "POST"),
        (format!("{root}/streams/p/groups/g/settings"), "GET, HEAD, POST"),
        (format!("{root}/streams/p/groups/g/pause"), "POST"),
        (format!("{root}/streams/p/groups/g/resume"), "POST"),
        (format!("{root}/streams/p/groups/g/seek"), "POST, DELETE"),
        (format!("{root}/streams/p/groups/g/migrations/x"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/migrations/x/rollback"), "POST"),
        (format!("{root}/monitoring/streams/p/groups/g/migrations"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/migrations/x"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g"), "GET, HEAD, POST, DELETE"),
        (format!("{root}/streams//groups/"), "GET, HEAD, POST, DELETE"),
        (format!("{root}/streams/p/producer-routing"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/producer-routing"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/members/m/heartbeat"), "POST"),
        (format!("{root}/streams/p/groups/g/members/m/will"), "POST"),
        (format!("{root}/monitoring/health"), "GET, HEAD"),
        (format!("{root}/monitoring/groups"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/members"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/assignments"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/actor"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/offsets"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/lag"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/lag/history"), "GET, HEAD"),
        (format!("{root}/monitoring/lag"), "GET, HEAD"),
        (format!("{root}/streams/p/repair"), "POST"),
        (format!("{root}/monitoring/streams/p/groups/g/shards/0/messages"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/shards//messages"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/messages"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/history"), "GET, HEAD"),
    ] {
        let others = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "BREW"];
        for other in others.into_iter().filter(|other| !methods.split(", ").any(|method| method == *other)) {
            let method = Method::from_bytes(other.as_bytes()).unwrap();
            let request = TestRequest::with_uri(&path).method(method.clone()).to_request();
            let response = app.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{method} {path}");
            assert_eq!(response.headers().get("allow").unwrap(), methods, "{method} {path}");
            assert_ne!(RouteSpec::name_of(response.request()), UNKNOWN, "{path}");
        }
    }
}

#[actix_web::test]
async fn rejects_unknown_query_parameters() {
    let app = init_service(application(state(true))).await;
    for Route { spec, .. } in routes::table() {
        let uri = format!("{}?dryRun=true", spec.path.replace(['{', '}'], ""));
        let call = |method| app.call(TestRequest::with_uri(&uri).method(method).to_request());
        assert_eq!(call(Method::PUT).await.unwrap().status(), StatusCode::METHOD_NOT_ALLOWED, "{uri}");
        for method in spec.methods {
            let response = call(method.clone()).await.unwrap();
            assert!(response.headers().contains_key(X_REQUEST_ID), "{method} {uri}");
            assert_eq!(RouteSpec::name_of(response.request()), spec.name, "{method} {uri}");
            if ["livez", "readyz", "metrics"].contains(&spec.name) {
                assert_eq!(response.status(), StatusCode::OK, "{method} {uri}");
                continue;
            }
            assert_eq!(response.status(), StatusCode::BAD_REQUEST, "{method} {uri}");
            let body = body_of(response.into_parts().1).await;
            assert_eq!(body.error_code, ErrorCode::InvalidRequest, "{method} {uri}");
            let echoed = if spec.name == LOGIN { "***" } else { "dryRun" };
            let expected = format!("unknown query parameter {echoed:?}");
            assert!(body.message.contains(&expected), "{method} {uri}: {body:?}");
        }
    }
}

#[test]
fn derives_scope_from_path() {
    assert_eq!(Scope::of_path("/coord/v1/streams/{streamPrefix}/new"), Scope::Stream);
    assert_eq!(Scope::of_path("/coord/v1/monitoring/streams/{p}/groups/{g}/new"), Scope::Group);
    assert_eq!(Scope::of_path("/coord/v1/monitoring/new/{p}"), Scope::AllStreams);
}

#[actix_web::test]
async fn unknown_paths_return_404() {
    let app = init_service(application(state(true))).await;
    for path in [
        "/livez/",
        "//livez",
        "/coord/v1",
        "/coord/v1/streams",
        "/coord/v1/streams/p/",
        "/coord/v1/streams/p/groups",
        "/coord/v1/streams/p/groups/g/",
        "/coord/v1/streams/a/b/groups/g",
        "/coord/v1/streams/p/shrink",
        "/coord/v1/streams/p/groups/g/members",
        "/coord/v1/streams/p/groups/g/migrations/x/y",
        "/coord/v1/monitoring/nothing",
        "/coord/v1/auth",
        "/coord/v2/monitoring/health",
        "/openapi",
        "/console/a/b",
    ] {
        for method in [Method::GET, Method::POST, Method::DELETE] {
            let request = TestRequest::with_uri(path).method(method.clone()).to_request();
            let response = app.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::NOT_FOUND, "{method} {path}");
            assert_eq!(RouteSpec::name_of(response.request()), UNKNOWN, "{path}");
            let body = body_of(response.into_parts().1).await;
            assert_eq!((body.status.as_str(), body.error_code), ("NOT_FOUND", ErrorCode::NotFound), "{path}");
        }
    }
}

#[actix_web::test]
async fn openapi_documents_every_operation() {
    let app = init_service(application(state(true))).await;
    let document: Value =
        call_and_read_body_json(&app, TestRequest::with_uri("/openapi.json").to_request()).await;
    let mut ids = BTreeSet::new();
    for Route { spec, .. } in routes::table() {
        for method in spec.methods.iter().filter(|method| **method != Method::HEAD) {
            let id = spec.operation_id(method);
            assert!(ids.insert(id), "duplicate operation {id}");
            let operation = &document["paths"][&spec.path][method.as_str().to_ascii_lowercase()];
            assert_eq!(operation["operationId"], id);
            let parameters = operation["parameters"].as_array().unwrap();
            assert!(parameters.iter().all(|parameter| parameter["description"] != ""), "{id}");
            let in_path = parameters.iter().filter(|parameter| parameter["in"] == "path");
            assert_eq!(in_path.count(), spec.path.matches('{').count(), "{id}");
        }
    }
    let paths = document["paths"].as_object().unwrap().values();
    assert_eq!(paths.map(|methods| methods.as_object().unwrap().len()).sum::<usize>(), ids.len());
    check_references(&document, &document);
}

/// The committed document makes every change to the API visible in a review.
#[actix_web::test]
async fn openapi_page_is_current() {
    let app = init_service(application(state(true))).await;
    let mut document: Value =
        call_and_read_body_json(&app, TestRequest::with_uri("/openapi.json").to_request()).await;
    // A release alone does not change the file.
    document["info"]["version"] = "v1".into();
    let served = format!("{document:#}\n");
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/coordinator.openapi.json");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &served).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == served,
        "the API differs from docs/reference/coordinator.openapi.json; run `make docs`, and check the \
         difference against \"Stay compatible\" in CONTRIBUTING.md"
    );
}

/// A mutation that ignored `dryRun` would make a real change. List a new one only once it supports it.
#[test]
fn every_mutation_supports_dry_run() {
    let supported = [
        "create_stream",
        "create_group",
        "delete_group",
        "evict_member",
        "roll_back",
        "scale_stream",
        "scale_group",
        "repair_shards",
        "change_settings",
        "pause",
        "resume",
        "seek",
        "cancel_seek",
        "skip",
        "retry",
        "give_up_order",
        "set_retention",
        "delete_stream",
        "erase",
        "redrive_dead_letters",
        "purge_dead_letters",
    ];
    for Route { spec, .. } in routes::table() {
        for method in spec.methods.iter().filter(|method| spec.access.is_mutation(method)) {
            let action = spec.operation_id(method);
            assert!(supported.contains(&action), "{action}");
        }
    }
}

fn check_references(value: &Value, document: &Value) {
    match value {
        Value::Object(fields) => {
            if let Some(to) = fields.get("$ref").and_then(Value::as_str) {
                assert!(document.pointer(&to[1..]).is_some_and(|there| !there.is_null()), "{to}");
            }
            fields.values().for_each(|value| check_references(value, document));
        }
        Value::Array(values) => values.iter().for_each(|value| check_references(value, document)),
        _ => {}
    }
}
