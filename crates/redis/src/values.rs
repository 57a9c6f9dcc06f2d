//! Reading what servers answer.

use ::redis::Value;

use crate::error::RedisClientError;

/// A text; bytes that are no UTF-8 are replaced.
///
/// # Errors
/// When the answer is of a kind that has no text.
pub fn text(value: Value) -> Result<String, RedisClientError> {
    match value {
        Value::BulkString(bytes) => Ok(String::from_utf8(bytes)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())),
        Value::SimpleString(text) => Ok(text),
        Value::Int(number) => Ok(number.to_string()),
        Value::Okay => Ok("OK".to_owned()),
        _ => Err(unexpected("an answer has no text where one belongs")),
    }
}

/// An answer that this version does not understand.
#[must_use]
pub fn unexpected(what: &str) -> RedisClientError {
    RedisClientError::Unexpected(what.to_owned())
}
