//! `GET …/producer-routing` (protocol: "Producer routing").

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use actix_web::http::header::{CACHE_CONTROL, ETAG, EntityTag, Header, HeaderValue, IfNoneMatch};
use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rsc_protocol::routing::ProducerRouting;

use crate::http::error::ApiError;
use crate::http::extract::names::{GroupPath, StreamPath};
use crate::http::state::AppState;

pub(crate) async fn of_stream(
    request: HttpRequest,
    StreamPath(prefix): StreamPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(respond(&request, &state.coordinator.routing().of_stream(&prefix).await?))
}

pub(crate) async fn read(
    request: HttpRequest,
    GroupPath(group): GroupPath,
    state: Data<AppState>,
) -> Result<HttpResponse, ApiError> {
    Ok(respond(&request, &state.coordinator.routing().through_group(&group).await?))
}

/// Returns the routing, or 304 if the caller's copy is current.
///
/// Both require a fresh read from the store, because a 304 also renews the producer's routing
/// lease.
fn respond(request: &HttpRequest, routing: &ProducerRouting) -> HttpResponse {
    let tag = entity_tag(routing);
    let is_current = matches_if_none_match(request, &tag);
    let mut response = if is_current { HttpResponse::NotModified() } else { HttpResponse::Ok() };
    response.insert_header((ETAG, tag.to_string()));
    // Intermediate caches must revalidate every request.
    response.insert_header((CACHE_CONTROL, HeaderValue::from_static("no-cache")));
    if is_current { response.finish() } else { response.json(routing) }
}

/// Builds an ETag from the values that, together with the path, determine the body.
fn entity_tag(routing: &ProducerRouting) -> EntityTag {
    let token = utf8_percent_encode(&routing.metadata_token, NON_ALPHANUMERIC);
    let layout = format!("{}-{}", routing.layout.epoch, routing.fenced);
    // A copy of another deployment's data has its tokens too.
    let deployment = routing.deployment.as_ref().map_or_else(String::new, |deployment| {
        let id = deployment.claim.as_ref().map_or("", |claim| &claim.id);
        format!("-{}-{}", deployment.database, utf8_percent_encode(id, NON_ALPHANUMERIC))
    });
    // The tag of a large cluster must still fit in a header.
    let replicated = match &routing.replicated_masters[..] {
        [] => String::new(),
        masters => format!("-{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(masters)),
    };
    EntityTag::new_strong(format!(
        "{}-{}-{}-{token}-{layout}-{}{deployment}{replicated}",
        routing.metadata_version, routing.shard_count, routing.routing_cache_ttl_ms, routing.wait_replicas
    ))
}

/// A malformed header counts as no match.
fn matches_if_none_match(request: &HttpRequest, tag: &EntityTag) -> bool {
    match IfNoneMatch::parse(request) {
        Ok(IfNoneMatch::Any) => true,
        Ok(IfNoneMatch::Items(named)) => named.iter().any(|named| named.weak_eq(tag)),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::IF_NONE_MATCH;
    use actix_web::test::TestRequest;
    use rsc_protocol::deployment::DeploymentIdentity;
    use rsc_protocol::replicas::ReplicatedMaster;
    use rsc_protocol::{GroupKey, MetadataVersion};

    use super::*;

    fn routing(shards: u32, version: u64, token: &str, ttl_ms: u64) -> ProducerRouting {
        ProducerRouting::new(
            &GroupKey::new("p", "g").unwrap(),
            shards,
            MetadataVersion(version),
            token,
            ttl_ms,
        )
    }

    #[test]
    fn etag_changes_with_body() {
        let tag = entity_tag(&routing(3, 7, "tok", 30_000));
        assert_eq!(tag, entity_tag(&routing(3, 7, "tok", 30_000)));
        for other in [
            routing(4, 7, "tok", 30_000),
            routing(3, 8, "tok", 30_000),
            routing(3, 7, "token", 30_000),
            routing(3, 7, "", 30_000),
            routing(3, 7, "tok", 29_999),
            ProducerRouting {
                replicated_masters: vec![ReplicatedMaster { replicas: 1, ..ReplicatedMaster::default() }],
                ..routing(3, 7, "tok", 30_000)
            },
            ProducerRouting { wait_replicas: 1, ..routing(3, 7, "tok", 30_000) },
            ProducerRouting {
                deployment: Some(DeploymentIdentity { database: 1, claim: None }),
                ..routing(3, 7, "tok", 30_000)
            },
        ] {
            assert_ne!(tag, entity_tag(&other), "{other:?}");
        }
    }

    #[test]
    fn etag_is_valid_for_any_token() {
        for token in ["a\"b", "주문", "a, b", "W/\"x\""] {
            let tag = entity_tag(&routing(3, 7, token, 1));
            let request =
                TestRequest::default().insert_header((IF_NONE_MATCH, tag.to_string())).to_http_request();
            assert!(matches_if_none_match(&request, &tag), "{tag}");
        }
    }

    #[test]
    fn parses_if_none_match_variants() {
        let tag = entity_tag(&routing(3, 7, "tok", 1));
        let named = |values: &[String]| {
            let mut request = TestRequest::default();
            for value in values {
                request = request.append_header((IF_NONE_MATCH, value.as_str()));
            }
            matches_if_none_match(&request.to_http_request(), &tag)
        };
        assert!(!named(&[]));
        for value in [
            tag.to_string(),
            format!("W/{tag}"),
            format!("\"other\", {tag}"),
            format!("{tag},\"other\""),
            "*".to_owned(),
        ] {
            assert!(named(std::slice::from_ref(&value)), "{value}");
        }
        assert!(named(&["\"other\"".to_owned(), tag.to_string()]));
        for value in [
            "\"other\"".to_owned(),
            tag.tag().to_owned(),
            format!("w/{tag}x"),
            String::new(),
            "\"".to_owned(),
        ] {
            assert!(!named(std::slice::from_ref(&value)), "{value}");
        }
    }
}
