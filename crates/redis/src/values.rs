//! Helpers for decoding replies.

use redis::Value;

use crate::error::RedisClientError;

/// Converts a reply to a string, replacing invalid UTF-8.
///
/// # Errors
/// Fails if the reply is not a string, status or integer.
pub fn text(value: Value) -> Result<String, RedisClientError> {
    match value {
        Value::BulkString(bytes) => Ok(String::from_utf8(bytes)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Ok(text),
        Value::Int(number) => Ok(number.to_string()),
        Value::Okay => Ok("OK".to_owned()),
        _ => Err(unexpected("expected a string")),
    }
}

/// Creates the error for a malformed reply.
#[must_use]
pub fn unexpected(problem: &str) -> RedisClientError {
    RedisClientError::Unexpected(problem.to_owned())
}
