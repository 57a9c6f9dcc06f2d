//! Error responses (protocol: "HTTP API").

use std::time::Duration;

use actix_web::http::header::{ALLOW, CACHE_CONTROL, RETRY_AFTER, WWW_AUTHENTICATE};
use actix_web::http::{Method, StatusCode};
use actix_web::{HttpResponse, ResponseError};
use rsc_coordinator::CoordinatorError;
use rsc_protocol::{ErrorBody, ErrorCode, NameError};

use crate::auth::AuthError;

/// An error returned to an API client. The code determines the status and the default
/// `Retry-After`.
///
/// Its response carries it as an extension for logging, metrics and auditing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", code.as_str())]
pub(crate) struct ApiError {
    pub(super) code: ErrorCode,
    /// The full message, even if the response body hides it.
    pub(super) message: String,
    /// Set if the operation may have succeeded; tells the caller how to check. Also part of
    /// `message`.
    pub(super) in_doubt_hint: Option<String>,
    /// Whether the response has status 429, whatever the code.
    is_too_many_requests: bool,
    allow: Option<Box<str>>,
    retry_after: Option<u32>,
}

impl ApiError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        let message = message.into();
        ApiError {
            code,
            message,
            in_doubt_hint: None,
            is_too_many_requests: false,
            allow: None,
            retry_after: None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::InvalidRequest, message)
    }

    pub(crate) fn no_route() -> Self {
        ApiError::new(
            ErrorCode::NotFound,
            "no such route: check the path, and that each name in it is percent-encoded",
        )
    }

    pub(crate) fn method_not_allowed(allowed: &[Method]) -> Self {
        let allow = allowed.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
        let message = format!("method not allowed; this route accepts {allow}");
        ApiError { allow: Some(allow.into()), ..ApiError::new(ErrorCode::MethodNotAllowed, message) }
    }

    pub(crate) fn unauthorized(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::Unauthorized, message)
    }

    pub(crate) fn rate_limited(message: impl Into<String>, retry_after: Duration) -> Self {
        ApiError::new(ErrorCode::RateLimitExceeded, message).too_many_requests(retry_after)
    }

    /// Sends the error with HTTP 429. After any 5xx, a client would take its load to the next instance.
    pub(crate) fn too_many_requests(self, retry_after: Duration) -> Self {
        let seconds = retry_after.as_secs() + u64::from(retry_after.subsec_nanos() > 0);
        let seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
        ApiError { is_too_many_requests: true, retry_after: Some(seconds.max(1)), ..self }
    }

    /// Returns the code whose HTTP status the response has.
    fn code_of_status(&self) -> ErrorCode {
        if self.is_too_many_requests { ErrorCode::RateLimitExceeded } else { self.code }
    }

    /// The message is logged but not sent to the client.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::InternalError, message)
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        let message = error.to_string();
        match error {
            AuthError::RateLimited(limited) => ApiError::rate_limited(message, limited.retry_after),
            AuthError::Busy => ApiError::rate_limited(message, Duration::from_secs(5)),
            AuthError::RevocationsUnknown => ApiError::new(ErrorCode::RedisUnavailable, message),
            _ => ApiError::unauthorized(message),
        }
    }
}

impl From<CoordinatorError> for ApiError {
    fn from(error: CoordinatorError) -> Self {
        let in_doubt_hint = error.in_doubt().map(ToString::to_string);
        ApiError { in_doubt_hint, ..ApiError::new(error.code, error.to_string()) }
    }
}

impl From<NameError> for ApiError {
    fn from(error: NameError) -> Self {
        ApiError::invalid(error.to_string())
    }
}

impl ResponseError for ApiError {
    fn status_code(&self) -> StatusCode {
        StatusCode::from_u16(self.code_of_status().http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn error_response(&self) -> HttpResponse {
        // Hide internal details. The `observe` middleware adds the request ID and any hint.
        let message = match self.code {
            ErrorCode::InternalError => "internal error".to_owned(),
            _ => self.message.clone(),
        };
        let mut response = HttpResponse::build(self.status_code());
        response.insert_header((CACHE_CONTROL, "no-store"));
        if let Some(seconds) = self.retry_after.or(self.code.retry_after_seconds()) {
            response.insert_header((RETRY_AFTER, seconds));
        }
        if self.code == ErrorCode::Unauthorized {
            response.append_header((WWW_AUTHENTICATE, "Bearer realm=\"rsc\""));
            response.append_header((WWW_AUTHENTICATE, "Basic realm=\"rsc\", charset=\"UTF-8\""));
        }
        if let Some(allow) = self.allow.as_deref() {
            response.insert_header((ALLOW, allow));
        }
        let mut response = response.json(ErrorBody {
            status: self.code_of_status().status_text().to_owned(),
            error_code: self.code,
            message,
            in_doubt: self.in_doubt_hint.is_some(),
        });
        response.extensions_mut().insert(self.clone());
        response
    }
}

#[cfg(test)]
mod tests {
    use actix_web::body::to_bytes;
    use actix_web::http::header::CONTENT_TYPE;

    use super::*;

    #[actix_web::test]
    async fn maps_codes_to_status_and_retry_after() {
        for &code in ErrorCode::ALL {
            let response = ApiError::new(code, "why").error_response();
            assert_eq!(response.status().as_u16(), code.http_status(), "{code:?}");
            let retry_after =
                response.headers().get(RETRY_AFTER).map(|value| value.to_str().unwrap().to_owned());
            assert_eq!(
                retry_after,
                code.retry_after_seconds().map(|seconds| seconds.to_string()),
                "{code:?}"
            );
            assert_eq!(response.headers().get(CONTENT_TYPE).unwrap(), "application/json");
            let body: ErrorBody =
                serde_json::from_slice(&to_bytes(response.into_body()).await.unwrap()).unwrap();
            assert_eq!((body.status.as_str(), body.error_code), (code.status_text(), code));
        }
    }

    #[actix_web::test]
    async fn hides_cause_of_internal_error() {
        let response =
            ApiError::new(ErrorCode::InternalError, "thread 'x' at src/secret.rs").error_response();
        let info = response.extensions().get::<ApiError>().cloned().unwrap();
        assert_eq!(info.message, "thread 'x' at src/secret.rs");
        let body = to_bytes(response.into_body()).await.unwrap();
        assert!(!String::from_utf8_lossy(&body).contains("secret"));
    }
}
