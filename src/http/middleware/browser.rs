//! Keeps foreign web pages away from the API.
//!
//! A page can reach the API in two ways. It can send a cross-origin request, to which the browser
//! adds any Basic credentials that it has cached. Or it can point its own DNS name at this server
//! and become same-origin (DNS rebinding), which reaches only routes that need no credentials.

use std::net::{Ipv4Addr, Ipv6Addr};

use actix_web::dev::ServiceRequest;
use actix_web::http::Method;
use actix_web::http::header::{HOST, HeaderName, ORIGIN};
use rsc_protocol::ErrorCode;

use crate::http::error::ApiError;
use crate::http::route_spec::Access;

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// Rejects a request that a foreign web page may have sent.
pub(super) fn check(
    request: &ServiceRequest,
    access: Access,
    needs_credentials: bool,
) -> Result<(), ApiError> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if access == Access::Public && is_read {
        return Ok(());
    }
    let header =
        |name: HeaderName| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let origin = header(ORIGIN);
    let host = header(HOST);
    let is_foreign_origin = origin.is_some_and(|origin| !is_origin_of(origin, host));
    // The page that holds a link cannot read the response.
    let is_link = || is_read && header(FETCH_MODE) == Some("navigate");
    let is_foreign_site = matches!(header(FETCH_SITE), Some("cross-site" | "same-site")) && !is_link();
    if is_foreign_origin || is_foreign_site {
        return Err(ApiError::new(
            ErrorCode::Forbidden,
            "cross-origin request rejected: the Origin or Sec-Fetch-Site header shows another site",
        ));
    }
    let is_open_to_rebinding = match access {
        _ if needs_credentials => false,
        // A same-origin `GET` has no header that reveals the browser.
        Access::Data | Access::Erase | Access::Messages => true,
        // Clients use any name. A browser sends `Origin` with every `POST`.
        Access::Member | Access::Routing => origin.is_some(),
        // Login needs a password, and scrapes return no payloads.
        Access::Public | Access::Scrape => false,
    };
    if is_open_to_rebinding && host.is_some_and(|host| !is_independent_of_dns(host)) {
        return Err(ApiError::new(
            ErrorCode::Forbidden,
            "without authentication, the Host header must be localhost or an IP address",
        ));
    }
    Ok(())
}

fn is_origin_of(origin: &str, host: Option<&str>) -> bool {
    let authority = origin.split_once("://").map(|(_, authority)| authority);
    authority.zip(host).is_some_and(|(authority, host)| authority.eq_ignore_ascii_case(host))
}

/// Whether `host`, with an optional port, is an IP address or `localhost`.
fn is_independent_of_dns(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => name.eq_ignore_ascii_case("localhost") || name.parse::<Ipv4Addr>().is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_hosts_that_cannot_be_rebound() {
        for host in ["localhost", "LocalHost:80", "127.0.0.1", "10.0.0.1:8080", "[::1]", "[::1]:8080"] {
            assert!(is_independent_of_dns(host), "{host}");
        }
        for host in ["", "a", "localhost.a.example", "127.0.0.1.a.example:80", "localhost:a.example", "[a]"] {
            assert!(!is_independent_of_dns(host), "{host}");
        }
    }
}
