//! Determines where a request comes from.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use actix_web::HttpRequest;
use actix_web::http::header::X_FORWARDED_FOR;

use crate::auth::{Authenticator, Source};
use crate::config::Network;
use crate::http::route_spec::RouteSpec;
use crate::services::connections::OpenConnection;

/// Returns the connection that carries `request`. In-process tests have none.
pub(crate) fn connection(request: &HttpRequest) -> Option<&Arc<OpenConnection>> {
    request.conn_data()
}

/// Describes a request for the failed-login limit.
pub(crate) fn source<'a>(request: &'a HttpRequest, auth: &Authenticator) -> Source<'a> {
    Source {
        address: client_address(request, &auth.trusted_proxies),
        connection: request.conn_data(),
        route: RouteSpec::name_of(request),
        path: request.match_info().as_str(),
        previous_token: None,
    }
}

/// Returns the nearest address that is not a trusted proxy.
///
/// Each proxy appends its peer to `X-Forwarded-For`, so entries further left can be forged.
pub(crate) fn client_address(request: &HttpRequest, trusted_proxies: &[Network]) -> Option<IpAddr> {
    let mut address = request.peer_addr()?.ip().to_canonical();
    let lines = request.headers().get_all(X_FORWARDED_FOR).rev();
    let mut hops = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    while trusted_proxies.iter().any(|proxy| proxy.contains(address))
        && let Some(hop) = hops.next().and_then(parse_hop)
    {
        address = hop.to_canonical();
    }
    Some(address)
}

/// Parses an address, with or without a port.
fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop).ok()?.trim();
    text.parse().or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip())).ok()
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn believes_only_trusted_proxies() {
        let trusted: Vec<Network> = serde_json::from_str(r#"["10.0.0.0/8", "::1"]"#).unwrap();
        for (peer, lines, expected) in [
            ("9.9.9.9:1", &["1.1.1.1"][..], "9.9.9.9"),
            ("10.0.0.1:1", &[], "10.0.0.1"),
            ("10.0.0.1:1", &["6.6.6.6, 1.1.1.1, 10.0.0.2"], "1.1.1.1"),
            ("10.0.0.1:1", &["6.6.6.6", "1.1.1.1:80"], "1.1.1.1"),
            ("10.0.0.1:1", &["é,1.1.1.1"], "1.1.1.1"),
            ("10.0.0.1:1", &["6.6.6.6, unknown"], "10.0.0.1"),
            ("[::ffff:10.0.0.1]:1", &["::ffff:1.1.1.1"], "1.1.1.1"),
            ("[::1]:1", &["[2001:db8::1]:80"], "2001:db8::1"),
        ] {
            let mut request = TestRequest::default().peer_addr(peer.parse().unwrap());
            for line in lines {
                request = request.append_header((X_FORWARDED_FOR, line.as_bytes()));
            }
            let found = client_address(&request.to_http_request(), &trusted);
            assert_eq!(found, expected.parse().ok(), "{peer} {lines:?}");
        }
    }
}
