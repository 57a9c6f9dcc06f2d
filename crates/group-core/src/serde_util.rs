//! A lenient deserializer for stored metadata.

use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Maps an unrecognised value to `None`. For diagnostic fields that newer versions may extend.
pub(crate) fn unknown_is_none<'de, D: Deserializer<'de>, T: serde::de::DeserializeOwned>(
    input: D,
) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(input)?).ok())
}
