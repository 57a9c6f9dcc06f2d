//! Lenient deserializers for stored metadata.

use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Maps an unrecognised value to `None`. For diagnostic fields that newer versions may extend.
pub(crate) fn unknown_is_none<'de, D: Deserializer<'de>, T: serde::de::DeserializeOwned>(
    input: D,
) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(input)?).ok())
}

pub(crate) fn null_is_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(input)?.unwrap_or_default())
}
