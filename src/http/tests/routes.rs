//! The middleware and the route table, without a network.

use actix_web::body::to_bytes;
use actix_web::dev::Service;
use actix_web::http::{Method, StatusCode};
use actix_web::middleware::from_fn;
use actix_web::test::{TestRequest, init_service};
use actix_web::{App, HttpResponse, web};
use rsc_protocol::{ErrorBody, ErrorCode};

use super::{application, state};
use crate::http::error::ApiError;
use crate::http::middleware::observe::observe;
use crate::http::middleware::request_id::X_REQUEST_ID;
use crate::http::routes;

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
async fn a_panic_is_a_500_with_the_request_id_and_harms_nobody_else() {
    let app = App::new()
        .wrap(from_fn(observe))
        .route("/at-once", web::get().to(panics_immediately))
        .route("/later", web::get().to(panics_later))
        .route("/oddly", web::get().to(panics_with_non_string))
        .route("/fails", web::get().to(fails))
        .route("/fine", web::get().to(|| async { "fine" }));
    let app = init_service(app).await;
    for path in ["/at-once", "/later", "/oddly", "/fails"] {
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
async fn every_route_knows_its_methods() {
    let app = init_service(application(state(true))).await;
    let root = "/coord/v1";
    for (path, methods) in [
        ("/livez".to_owned(), "GET, HEAD"),
        ("/readyz".to_owned(), "GET, HEAD"),
        ("/metrics".to_owned(), "GET, HEAD"),
        ("/console".to_owned(), "GET, HEAD"),
        ("/console/console.js".to_owned(), "GET, HEAD"),
        (format!("{root}/streams/p"), "POST"),
        (format!("{root}/streams/"), "POST"),
        (format!("{root}/auth/login"), "POST"),
        (format!("{root}/monitoring/session"), "GET, HEAD"),
        (format!("{root}/monitoring/audit"), "GET, HEAD"),
        (format!("{root}/monitoring/events"), "GET, HEAD"),
        (format!("{root}/monitoring/compatibility"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/groups"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/options/streams"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/options/consumer-groups"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/options/shards"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/members"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/shards"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/assignments"), "GET, HEAD"),
        (format!("{root}/monitoring/grafana/messages"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/members/m"), "DELETE"),
        (format!("{root}/streams/p/scale"), "POST"),
        (format!("{root}/streams/p/groups/g/scale"), "POST"),
        (format!("{root}/streams/p/groups/g/migrations/x"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/migrations/x/rollback"), "POST"),
        (format!("{root}/monitoring/streams/p/groups/g/migrations"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/migrations/x"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g"), "GET, HEAD, POST, DELETE"),
        (format!("{root}/streams//groups/"), "GET, HEAD, POST, DELETE"),
        (format!("{root}/streams/p/groups/g/producer-routing"), "GET, HEAD"),
        (format!("{root}/streams/p/groups/g/members/m/heartbeat"), "POST"),
        (format!("{root}/monitoring/health"), "GET, HEAD"),
        (format!("{root}/monitoring/groups"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/members"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/assignments"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/actor"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/offsets"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/consumption"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/shards/0/messages"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/shards//messages"), "GET, HEAD"),
        (format!("{root}/monitoring/streams/p/groups/g/history"), "GET, HEAD"),
    ] {
        let others = ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "BREW"];
        for other in others.into_iter().filter(|other| !methods.split(", ").any(|method| method == *other)) {
            let method = Method::from_bytes(other.as_bytes()).unwrap();
            let request = TestRequest::with_uri(&path).method(method.clone()).to_request();
            let response = app.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{method} {path}");
            assert_eq!(response.headers().get("allow").unwrap(), methods, "{method} {path}");
            assert_ne!(routes::name_of(response.request()), routes::UNKNOWN, "{path}");
        }
    }
}

/// The probes and the metrics excepted; whatever a handler would say of the rest of the request.
#[actix_web::test]
async fn every_route_refuses_query_parameters_that_it_does_not_know() {
    let app = init_service(application(state(true))).await;
    let group = "/coord/v1/streams/p/groups/g";
    let monitored = "/coord/v1/monitoring/streams/p/groups/g";
    for (methods, paths) in [
        (
            "POST",
            vec![
                "/coord/v1/streams/p".to_owned(),
                "/coord/v1/streams/p/scale".to_owned(),
                format!("{group}/scale"),
                format!("{group}/migrations/x/rollback"),
                format!("{group}/members/m/heartbeat"),
                "/coord/v1/auth/login".to_owned(),
            ],
        ),
        ("DELETE", vec![format!("{group}/members/m")]),
        ("GET, HEAD, POST, DELETE", vec![group.to_owned()]),
        (
            "GET, HEAD",
            vec![
                format!("{group}/migrations/x"),
                format!("{group}/producer-routing"),
                "/coord/v1/monitoring/health".to_owned(),
                "/coord/v1/monitoring/session".to_owned(),
                "/coord/v1/monitoring/audit".to_owned(),
                "/coord/v1/monitoring/events".to_owned(),
                "/coord/v1/monitoring/compatibility".to_owned(),
                "/coord/v1/monitoring/grafana/groups".to_owned(),
                "/coord/v1/monitoring/grafana/messages".to_owned(),
                "/coord/v1/monitoring/groups".to_owned(),
                monitored.to_owned(),
                format!("{monitored}/members"),
                format!("{monitored}/assignments"),
                format!("{monitored}/migrations"),
                format!("{monitored}/migrations/x"),
                format!("{monitored}/offsets"),
                format!("{monitored}/consumption"),
                format!("{monitored}/shards/0/messages"),
                format!("{monitored}/history"),
                format!("{monitored}/actor"),
            ],
        ),
    ] {
        for (method, path) in
            methods.split(", ").flat_map(|method| paths.iter().map(move |path| (method, path)))
        {
            let request = TestRequest::with_uri(&format!("{path}?dryRun=true"))
                .method(Method::from_bytes(method.as_bytes()).unwrap())
                .to_request();
            let response = app.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::BAD_REQUEST, "{method} {path}");
            assert!(response.headers().contains_key(X_REQUEST_ID), "{method} {path}");
            assert_ne!(routes::name_of(response.request()), routes::UNKNOWN, "{method} {path}");
            let body = body_of(response.into_parts().1).await;
            assert_eq!(body.error_code, ErrorCode::InvalidRequest, "{method} {path}");
            // Of a login nothing is repeated.
            let named = if path.ends_with("/login") { "\"***\"" } else { "\"dryRun\"" };
            assert!(body.message.contains(named), "{method} {path}: {}", body.message);
        }
    }
    // Another method is refused as that.
    let request = TestRequest::with_uri(&format!("{group}?x=1")).method(Method::PUT).to_request();
    assert_eq!(app.call(request).await.unwrap().status(), StatusCode::METHOD_NOT_ALLOWED);
}

#[actix_web::test]
async fn what_is_no_route_is_not_found() {
    let app = init_service(application(state(true))).await;
    for path in [
        "/",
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
        "/coord/v1/auth",
        "/coord/v2/monitoring/health",
        "/openapi",
        "/console/a/b",
    ] {
        for method in [Method::GET, Method::POST, Method::DELETE] {
            let request = TestRequest::with_uri(path).method(method.clone()).to_request();
            let response = app.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::NOT_FOUND, "{method} {path}");
            assert_eq!(routes::name_of(response.request()), routes::UNKNOWN, "{path}");
            let body = body_of(response.into_parts().1).await;
            assert_eq!((body.status.as_str(), body.error_code), ("NOT_FOUND", ErrorCode::NotFound), "{path}");
        }
    }
}

/// One that is written as usual does not go through the router.
#[actix_web::test]
async fn a_heartbeat_is_answered_the_same_with_and_without_its_route() {
    let app = init_service(application(state(true))).await;
    let good = serde_json::json!({
        "protocolVersion": 1, "requestId": "r", "memberId": "m", "memberEpoch": 0, "metadataVersion": 0,
        "runtimeConsumerCapacity": {"runtimeMaxConcurrency": 4, "availableConcurrency": 4}, "ownedShards": [],
    })
    .to_string();
    let too_long = "x".repeat((1 << 20) + 1);
    let members = "/coord/v1/streams/p/groups/g/members";
    let path = |rest: &str| format!("{members}/m/{rest}");
    let mut seen = std::collections::BTreeSet::new();
    for (path_to, headers, body) in [
        (path(""), vec![], good.as_str()),
        (path(""), vec![("content-type", "text/plain")], &good),
        (path(""), vec![("content-encoding", "gzip")], &good),
        (path(""), vec![("origin", "http://elsewhere")], &good),
        (path(""), vec![("authorization", "Bearer x")], &good),
        (path(""), vec![], "{"),
        (path(""), vec![], ""),
        (path(""), vec![], too_long.as_str()),
        (format!("{members}//"), vec![], &good),
        (format!("{members}/a%2/"), vec![], &good),
        (format!("{members}/a%2Fb/"), vec![], &good),
        ("/coord/v1/streams//groups/g/members/m/".to_owned(), vec![], &good),
    ] {
        let mut responses = Vec::new();
        for last in ["heartbeat", "%68eartbeat"] {
            let mut request =
                TestRequest::post().uri(&format!("{path_to}{last}")).insert_header((X_REQUEST_ID, "req-1"));
            for header in &headers {
                request = request.insert_header(*header);
            }
            let response = app.call(request.set_payload(body.to_owned()).to_request()).await.unwrap();
            let mut headers: Vec<_> =
                response.headers().iter().map(|(name, value)| format!("{name}: {value:?}")).collect();
            headers.sort();
            responses.push((response.status(), headers, to_bytes(response.into_body()).await.unwrap()));
        }
        assert_eq!(responses[0], responses[1], "{path_to} {headers:?}");
        seen.insert(responses[0].0);
    }
    let expected = [
        StatusCode::OK,
        StatusCode::BAD_REQUEST,
        StatusCode::PAYLOAD_TOO_LARGE,
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
    ];
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), expected);
}
