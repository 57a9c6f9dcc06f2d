//! Cross-origin requests and DNS rebinding.

use reqwest::Method;
use rsc_testkit::{Daemon, join_request};
use serde_json::json;

const USER: &str = "users = [{ username = 'u', password = 'p', roles = ['ADMIN'] }]";
const HEARTBEAT: (Method, &str) = (Method::POST, "/coord/v1/streams/s/groups/s/members/m/heartbeat");
const ROUTING: (Method, &str) = (Method::GET, "/coord/v1/streams/s/producer-routing");
const MUTATION: (Method, &str) = (Method::POST, "/coord/v1/streams/s/groups/s/pause");
const LOGIN: (Method, &str) = (Method::POST, "/coord/v1/auth/login");
const READ: (Method, &str) = (Method::GET, "/coord/v1/monitoring/groups");
const PAYLOADS: (Method, &str) = (Method::GET, "/coord/v1/monitoring/streams/s/groups/s/shards/0/messages");

/// Sends a request with the Basic credentials that a browser may have cached.
async fn is_forbidden(daemon: &Daemon, route: &(Method, &str), headers: &[(&str, &str)]) -> bool {
    let api = daemon.api().with_basic_auth("u", "p");
    let mut request = api.request(route.0.clone(), route.1);
    if route.0 == Method::POST {
        request = request.json(&json!(join_request("m")));
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    api.send(request).await.status == 403
}

fn insecure() -> Daemon {
    Daemon::memory().start()
}

fn open_member_api() -> Daemon {
    Daemon::memory().secure(&format!("[security]\nauthenticate-member-api = false\n{USER}")).start()
}

fn secure() -> Daemon {
    Daemon::memory().secure(&format!("[security]\n{USER}")).start()
}

#[tokio::test]
async fn rejects_cross_origin_requests() {
    for daemon in [insecure(), open_member_api(), secure()] {
        let own = daemon.url();
        for route in [HEARTBEAT, ROUTING, MUTATION, LOGIN, READ, PAYLOADS] {
            for foreign in [
                ("origin", "https://evil.example"),
                ("origin", "http://127.0.0.1:1"),
                ("origin", "null"),
                ("sec-fetch-site", "cross-site"),
                ("sec-fetch-site", "same-site"),
            ] {
                assert!(is_forbidden(&daemon, &route, &[foreign]).await, "{route:?} {foreign:?}");
            }
            let console = [("origin", own.as_str()), ("sec-fetch-site", "same-origin")];
            assert!(!is_forbidden(&daemon, &route, &console).await, "{route:?}");
        }
        let link = [("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")];
        assert!(!is_forbidden(&daemon, &READ, &link).await);
        assert!(is_forbidden(&daemon, &HEARTBEAT, &link).await);
    }
}

#[tokio::test]
async fn rejects_dns_rebinding() {
    let named = [("host", "rebound.example:8080")];
    let page = [named[0], ("origin", "http://rebound.example:8080")];
    let insecure = insecure();
    for route in [READ, PAYLOADS, MUTATION] {
        assert!(is_forbidden(&insecure, &route, &named).await, "{route:?}");
    }
    for daemon in [insecure, open_member_api()] {
        assert!(is_forbidden(&daemon, &HEARTBEAT, &page).await);
        let probes = ["/livez", "/readyz", "/metrics"].map(|path| (Method::GET, path));
        for route in probes.iter().chain(&[HEARTBEAT, ROUTING]) {
            assert!(!is_forbidden(&daemon, route, &named).await, "{route:?}");
        }
    }
    // With authentication, the console works under any name.
    let daemon = open_member_api();
    for route in [LOGIN, READ, PAYLOADS, MUTATION] {
        assert!(!is_forbidden(&daemon, &route, &page).await, "{route:?}");
    }
}
