//! Serving of the console's static files. Browser tests are in `tests/console`.

use reqwest::{Method, StatusCode};
use rsc_protocol::ErrorCode;
use rsc_testkit::{Api, Daemon, Response};

async fn get_if_none_match(api: &Api, path: &str, etag: &str) -> Response {
    api.send(api.request(Method::GET, path).header("if-none-match", etag)).await
}

#[tokio::test]
async fn serves_public_assets_with_strict_csp() {
    let users = "[security]\nusers = [{ username = 'a', password = 'b', roles = ['READ'] }]\n";
    let daemon = Daemon::memory().secure(users).start();
    let api = daemon.api();
    let page = api.get("/console").await;
    assert_eq!((page.status, page.header("content-type")), (StatusCode::OK, "text/html; charset=utf-8"));
    assert_eq!(
        page.header("content-security-policy"),
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; frame-ancestors 'none'; \
         base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    );
    for (name, value) in [
        ("cache-control", "no-cache"),
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
        ("cross-origin-opener-policy", "same-origin"),
    ] {
        assert_eq!(page.header(name), value, "{name}");
    }
    let text = String::from_utf8(page.body.clone()).unwrap();
    let named: Vec<_> = ["src=\"", "href=\""]
        .into_iter()
        .flat_map(|before| text.match_indices(before).map(move |(at, _)| at + before.len()))
        .map(|at| text[at..].split('"').next().unwrap())
        .filter(|target| target.starts_with("console/"))
        .collect();
    assert!(named.len() >= 5, "{named:?}");
    for target in named {
        let kind = match target.rsplit_once('.').unwrap().1 {
            "js" => "text/javascript; charset=utf-8",
            "css" => "text/css; charset=utf-8",
            "svg" => "image/svg+xml; charset=utf-8",
            other => panic!("{other}"),
        };
        let response = api.get(&format!("/{target}")).await;
        assert_eq!((response.status, response.header("content-type")), (StatusCode::OK, kind), "{target}");
    }
    assert_eq!(api.get("/coord/v1/monitoring/groups").await.status, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn returns_304_for_cached_assets() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    for path in ["/console", "/console/console.js", "/console/base.css"] {
        let etag = api.get(path).await.header("etag").to_owned();
        assert!(etag.starts_with('"') && etag.len() > 20, "{etag}");
        for known in [etag.clone(), format!("\"x\", W/{etag}"), "*".to_owned()] {
            let response = get_if_none_match(&api, path, &known).await;
            assert_eq!(
                (response.status, response.body.len()),
                (StatusCode::NOT_MODIFIED, 0),
                "{path} {known}"
            );
            assert_eq!(response.header("etag"), etag);
        }
        assert_eq!(get_if_none_match(&api, path, "\"other\"").await.status, StatusCode::OK);
    }
}

#[tokio::test]
async fn rejects_unknown_assets_and_redirects_trailing_slash() {
    let daemon = Daemon::memory().start();
    let api = daemon.api();
    for path in ["/console/nothing.js", "/console/index.html", "/console/..%2Fmod.rs", "/console/a/b"] {
        api.get(path).await.expect_error(ErrorCode::NotFound);
    }
    assert_eq!(api.get("/console/").await.header("content-type"), "text/html; charset=utf-8");
    api.post("/console", &serde_json::json!({})).await.expect_error(ErrorCode::MethodNotAllowed);
}

#[tokio::test]
async fn the_logged_url_and_the_root_lead_to_the_console() {
    let mut daemon = Daemon::memory().start();
    assert_eq!(daemon.ready_field("console"), Some(format!("{}/console", daemon.url())));
    assert_eq!(daemon.api().get("/").await.body, daemon.api().get("/console").await.body);
}
