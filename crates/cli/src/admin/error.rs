//! Errors and exit codes of the admin commands.

use std::process::ExitCode;

use rsc_client::StartError;
use rsc_client::http::ErrorResponse;
use rsc_protocol::ErrorCode;
use thiserror::Error;

use super::output::format::wire_name;

/// Shown by `--help` and in the generated reference.
pub(crate) const EXIT_CODES: &str = "Exit codes:
  0  success
  1  other failure: access denied (401, 403), server error (500), timeout, not confirmed
  2  invalid arguments or request (400, 405, 413, 415)
  3  not found (404)
  4  conflict with the current state (409, 422)
  5  coordinator unavailable or rate limited (429, 503)";

const REDIS_HINT: &str = "the coordinator is running, but cannot use Redis: check Redis, or run rsc doctor \
                          with the coordinator's configuration";

/// Process exit codes; see [`EXIT_CODES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Standard output was closed, as in `rsc groups | head -1`. Not a failure.
    BrokenPipe = 0,
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Conflict = 4,
    Unreachable = 5,
}

pub(crate) type CommandResult<T = ()> = Result<T, CommandError>;

/// A message for the user and the exit code for scripts.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub(crate) struct CommandError {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    /// The API error code, if the coordinator returned one that this version knows.
    pub(crate) code: Option<ErrorCode>,
}

impl CommandError {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        CommandError { exit, message: message.into(), code: None }
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        CommandError::new(Exit::Failed, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        CommandError::new(Exit::Usage, message)
    }

    /// Converts a coordinator's error response.
    pub(crate) fn from_response(status: u16, response: &ErrorResponse) -> Self {
        let doubt = if response.in_doubt { " (the change may have been applied)" } else { "" };
        let error = CommandError {
            exit: exit_for_status(status),
            message: format!("{}: {}{doubt}", response.error_code, response.message),
            code: ErrorCode::from_name(&response.error_code),
        };
        if error.code == Some(ErrorCode::RedisUnavailable) { error.with_hint(REDIS_HINT) } else { error }
    }

    pub(crate) fn with_hint(mut self, hint: &str) -> Self {
        self.message.push_str("; ");
        self.message.push_str(hint);
        self
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.exit as u8)
    }
}

/// The commands start no client, so such an error is always about a flag or a variable.
impl From<StartError> for CommandError {
    fn from(error: StartError) -> Self {
        CommandError::usage(error.to_string())
    }
}

fn exit_for_status(status: u16) -> Exit {
    match status {
        400 | 405 | 413 | 415 => Exit::Usage,
        404 => Exit::NotFound,
        409 | 422 => Exit::Conflict,
        429 | 503 => Exit::Unreachable,
        _ => Exit::Failed,
    }
}

/// Creates the error that an API response with this code would produce.
pub(crate) fn api_error(code: ErrorCode, message: &str) -> CommandError {
    let response =
        ErrorResponse { error_code: wire_name(code), message: message.to_owned(), in_doubt: false };
    CommandError::from_response(code.http_status(), &response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_api_errors_to_exit_codes() {
        for code in ErrorCode::ALL {
            let error = api_error(*code, "message");
            let expected = match code.http_status() {
                400 | 405 | 413 | 415 => 2,
                404 => 3,
                409 | 422 => 4,
                429 | 503 => 5,
                _ => 1,
            };
            assert_eq!(error.exit as u8, expected, "{code:?}");
            assert!(error.message.starts_with(code.as_str()), "{error}");
        }
    }

    #[test]
    fn shows_api_message_verbatim() {
        let message = r#"no member `"force": true`"#;
        let error = api_error(ErrorCode::NotFound, message);
        assert_eq!(error.message, format!("NOT_FOUND: {message}"));
    }

    #[test]
    fn reports_unknown_outcome() {
        let response =
            ErrorResponse { error_code: "NEW_CODE".to_owned(), message: "lost".to_owned(), in_doubt: true };
        assert!(CommandError::from_response(503, &response).message.contains("may have been applied"));
    }
}
