//! Error answers: the JSON shape, statuses and headers of protocol 8.

use std::fmt;

use actix_web::http::StatusCode;
use actix_web::http::header::{ALLOW, CACHE_CONTROL, RETRY_AFTER, WWW_AUTHENTICATE};
use actix_web::{HttpResponse, ResponseError};
use rsc_actors::CoordinatorError;
use rsc_protocol::{ErrorBody, ErrorCode, NameError};

/// Why a request was not done. Becomes the error body of protocol 8; status and `Retry-After` follow from
/// the code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError {
    code: ErrorCode,
    message: String,
    /// What may have been done all the same, and where to see it; a part of the message.
    in_doubt_hint: Option<String>,
    allow: Option<&'static str>,
    retry_after: Option<u64>,
}

/// What was answered, kept beside the answer for the log and the metrics.
#[derive(Clone, Debug)]
pub(super) struct ErrorInfo {
    /// The code in the answer.
    pub(super) code: ErrorCode,
    /// The message, also where the answer itself must not carry it.
    pub(super) message: String,
    /// What was asked for may have been done all the same.
    pub(super) is_in_doubt: bool,
}

impl ApiError {
    /// An error of the given code with a sentence for people.
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        ApiError { code, message: message.into(), in_doubt_hint: None, allow: None, retry_after: None }
    }

    /// `INVALID_REQUEST`: the body, path or a header breaks the schema or a limit.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::InvalidRequest, message)
    }

    /// `NOT_FOUND`: no such route.
    pub(crate) fn no_route() -> Self {
        ApiError::new(
            ErrorCode::NotFound,
            "no such route: check the path, and that each name in it is percent-encoded",
        )
    }

    /// `METHOD_NOT_ALLOWED`: the route exists with the methods in `allow`, as the header of that name lists
    /// them.
    pub(crate) fn method_not_allowed(allow: &'static str) -> Self {
        ApiError {
            code: ErrorCode::MethodNotAllowed,
            message: format!("this route takes {allow}"),
            in_doubt_hint: None,
            allow: Some(allow),
            retry_after: None,
        }
    }

    /// `UNAUTHORIZED`: nobody is known to have sent this.
    pub(crate) fn unauthorized(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::Unauthorized, message)
    }

    /// `RATE_LIMIT_EXCEEDED`, for so many seconds.
    pub(crate) fn rate_limited(message: impl Into<String>, seconds: u64) -> Self {
        ApiError { retry_after: Some(seconds.max(1)), ..ApiError::new(ErrorCode::RateLimitExceeded, message) }
    }

    /// `INTERNAL_ERROR`: a fault of ours; the message is for the log.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::InternalError, message)
    }

    /// The status it is answered with.
    pub(crate) fn status(&self) -> StatusCode {
        status_of(self.code)
    }

    /// The sentence for people.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// What the log and the audit trail are told of it.
    pub(super) fn info(&self) -> ErrorInfo {
        ErrorInfo {
            code: self.code,
            message: self.message.clone(),
            is_in_doubt: self.in_doubt_hint.is_some(),
        }
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.code.as_str(), self.message)
    }
}

impl std::error::Error for ApiError {}

impl From<CoordinatorError> for ApiError {
    fn from(error: CoordinatorError) -> Self {
        let message = error.text();
        ApiError { in_doubt_hint: error.in_doubt, ..ApiError::new(error.code, message) }
    }
}

impl From<NameError> for ApiError {
    fn from(error: NameError) -> Self {
        ApiError::invalid(error.to_string())
    }
}

impl ResponseError for ApiError {
    fn status_code(&self) -> StatusCode {
        status_of(self.code)
    }

    fn error_response(&self) -> HttpResponse {
        // What went wrong inside is for the log. The request id is added on the way out (see `observe`).
        let message = match self.code {
            ErrorCode::InternalError => match &self.in_doubt_hint {
                None => "internal error".to_owned(),
                Some(in_doubt_hint) => format!("internal error; {in_doubt_hint}"),
            },
            _ => self.message.clone(),
        };
        let mut response = HttpResponse::build(self.status_code());
        response.insert_header((CACHE_CONTROL, "no-store"));
        if let Some(seconds) = self.retry_after.or(self.code.retry_after_seconds().map(u64::from)) {
            response.insert_header((RETRY_AFTER, seconds));
        }
        if self.code == ErrorCode::Unauthorized {
            response.append_header((WWW_AUTHENTICATE, "Bearer realm=\"rsc\""));
            response.append_header((WWW_AUTHENTICATE, "Basic realm=\"rsc\", charset=\"UTF-8\""));
        }
        if let Some(allow) = self.allow {
            response.insert_header((ALLOW, allow));
        }
        let mut response = response
            .json(ErrorBody { in_doubt: self.in_doubt_hint.is_some(), ..ErrorBody::new(self.code, message) });
        response.extensions_mut().insert(self.info());
        response
    }
}

/// The status that carries `code`.
pub(super) fn status_of(code: ErrorCode) -> StatusCode {
    StatusCode::from_u16(code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

#[cfg(test)]
mod tests {
    use actix_web::body::to_bytes;
    use actix_web::http::header::CONTENT_TYPE;

    use super::*;

    #[actix_web::test]
    async fn every_code_has_its_status_and_tells_when_to_come_back() {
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
    async fn an_internal_error_keeps_its_cause_to_itself() {
        let response =
            ApiError::new(ErrorCode::InternalError, "thread 'x' at src/secret.rs").error_response();
        let info = response.extensions().get::<ErrorInfo>().cloned().unwrap();
        assert_eq!(info.message, "thread 'x' at src/secret.rs");
        let body = to_bytes(response.into_body()).await.unwrap();
        assert!(!String::from_utf8_lossy(&body).contains("secret"));
    }
}
