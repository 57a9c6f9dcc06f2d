//! Turns the application's response into the result of a handler.

use std::sync::Once;
use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use rsc_client::consumer::{BoxError, Declined, Permanent, Unfinished};
use thiserror::Error;
use tokio::time::timeout;

use super::connections::Response;
use super::root_cause;

/// A 422 makes a dead letter only if this header is `true`. Frameworks answer 422 by themselves to a message that
/// they cannot parse, although the application's next version may.
const DEAD_LETTER_HEADER: &str = "Rsc-Dead-Letter";
/// The body of a failure is read only this far and for this long. Beyond that, its connection is closed.
const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_millis(250);
/// With the status, this fits into the error of a dead letter.
const MAX_ERROR_CHARACTERS: usize = 1_000;
/// `Retry-After: 0` must not cause a busy loop.
const MIN_DELAY: Duration = Duration::from_millis(100);
/// A mistaken `Retry-After`, such as a timestamp, must not block its key for good.
const MAX_DELAY: Duration = Duration::from_hours(1);

/// A 2xx response ended early, so its handler may have failed after it sent the status.
#[derive(Debug, Error)]
#[error("HTTP {code}, but the response was cut off: {cause}")]
pub(super) struct CutOff {
    code: u16,
    cause: String,
}

/// Succeeds if the status is 2xx and the body is complete.
///
/// `remaining_work` is the time for which the application may still work after a proxy's 504.
///
/// # Errors
/// Returns [`CutOff`] for an incomplete 2xx, and [`struct@Declined`] for 429 or 503 with a valid
/// `Retry-After`. Any other error has the status and the start of the body, without `secret`. It is
/// [`Permanent`] for 422 with [`DEAD_LETTER_HEADER`], and [`Unfinished`] for 504.
pub(super) async fn interpret(
    response: &mut Response,
    secret: Option<&str>,
    remaining_work: Duration,
) -> Result<(), BoxError> {
    let status = response.status();
    if status.is_success() {
        let cut_off = |error| CutOff { code: status.as_u16(), cause: root_cause(error) };
        return Ok(discard_body(response).await.map_err(cut_off)?);
    }
    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let delay = retry_after.and_then(|text| parse_retry_after(text, SystemTime::now()));
    let dead_letter = response.headers().get(DEAD_LETTER_HEADER);
    let asks_for_dead_letter =
        dead_letter.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"));
    let error = describe(status, &read_start(response).await, secret);
    match (status, delay) {
        (StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE, Some(delay)) => {
            Err(Declined::after(delay).into())
        }
        (StatusCode::UNPROCESSABLE_ENTITY, _) if asks_for_dead_letter => Err(Permanent::new(error).into()),
        (StatusCode::UNPROCESSABLE_ENTITY, _) => {
            explain_retry_of_422();
            Err(error.into())
        }
        (StatusCode::GATEWAY_TIMEOUT, _) => {
            Err(Unfinished { error, remaining: delay.unwrap_or(remaining_work), is_failure: true }.into())
        }
        _ => Err(error.into()),
    }
}

/// Logs once per process how to ask for a dead letter.
fn explain_retry_of_422() {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        let hint = format!("to make a dead letter, also send the header {DEAD_LETTER_HEADER}: true");
        tracing::info!(hint, "a 422 alone is retried like any other failure");
    });
}

/// Reads a body to its end. The caller limits the time.
async fn discard_body(response: &mut Response) -> hyper::Result<()> {
    while response.chunk().await?.is_some() {}
    Ok(())
}

async fn read_start(response: &mut Response) -> Vec<u8> {
    let mut body = Vec::new();
    let reading = async {
        while body.len() < MAX_BODY_BYTES
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
    };
    // The status decides, even if the body is incomplete.
    let _ = timeout(BODY_TIMEOUT, reading).await;
    body
}

/// Formats a failure as one line. An error page may echo the request's headers, and so the secret.
fn describe(status: StatusCode, body: &[u8], secret: Option<&str>) -> String {
    let mut text = String::from_utf8_lossy(body).into_owned();
    if let Some(secret) = secret {
        text = text.replace(secret, "[secret]");
    }
    let printable = |character: char| if character.is_control() { ' ' } else { character };
    let start: String = text.trim().chars().take(MAX_ERROR_CHARACTERS).map(printable).collect();
    let code = status.as_u16();
    if start.is_empty() { format!("HTTP {code}") } else { format!("HTTP {code}: {start}") }
}

/// Returns an error without the body that [`describe`] has put into it, which may echo the message.
pub(super) fn without_body(error: &str) -> &str {
    let is_status = |text: &str| text.strip_prefix("HTTP ").is_some_and(|code| code.parse::<u16>().is_ok());
    match error.split_once(':') {
        Some((start, _)) if is_status(start) => start,
        _ => error,
    }
}

/// Parses an HTTP date, or a number of seconds that may have a fraction.
fn parse_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        Duration::try_from_secs_f64(text.parse().ok()?).unwrap_or(MAX_DELAY)
    } else {
        httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default()
    };
    Some(delay.clamp(MIN_DELAY, MAX_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_bounded() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        for (text, expected) in [
            ("2", Some(Duration::from_secs(2))),
            ("0.5", Some(Duration::from_millis(500))),
            ("0", Some(MIN_DELAY)),
            ("99999999999999999999999999", Some(MAX_DELAY)),
            ("Sun, 06 Nov 1994 08:49:40 GMT", Some(Duration::from_secs(3))),
            ("Sat, 05 Nov 1994 08:49:37 GMT", Some(MIN_DELAY)),
            ("Fri, 31 Dec 9999 23:59:59 GMT", Some(MAX_DELAY)),
            ("", None),
            ("-1", None),
            ("1.2.3", None),
            ("NaN", None),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(text, now), expected, "{text}");
        }
    }

    #[test]
    fn log_loses_only_the_body() {
        let rejection = describe(StatusCode::BAD_REQUEST, b"card: 4111", None);
        assert_eq!(without_body(&rejection), "HTTP 400");
        let cut_off = CutOff { code: 200, cause: "connection reset".to_owned() }.to_string();
        assert_eq!(without_body(&cut_off), cut_off);
    }

    #[test]
    fn error_is_one_short_line_without_the_secret() {
        let describe = |body: &str| describe(StatusCode::BAD_GATEWAY, body.as_bytes(), Some("hunter2"));
        assert_eq!(describe(""), "HTTP 502");
        assert_eq!(describe("a\n\x1b[2J hunter2\n"), "HTTP 502: a  [2J [secret]");
        let padding = "\u{e9}".repeat(MAX_ERROR_CHARACTERS - 4);
        assert_eq!(describe(&format!("{padding}hunter2")), format!("HTTP 502: {padding}[sec"));
    }
}
