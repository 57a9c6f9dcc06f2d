//! Selecting dead letters and blocked messages by key and by error.

use serde::{Deserialize, Serialize};

use crate::monitoring::FieldText;

/// The most bytes in the key or the error of a [`Selection`].
pub const MAX_SELECTION_BYTES: usize = 4_096;

/// Begins a stored `error` that continues with the JSON of both conditions on the error.
const PACKED_ERRORS: char = '\0';

/// Conditions that a message must all meet. They are message data, so they need the `MESSAGES` role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredSelection", into = "StoredSelection")]
pub struct Selection {
    /// The message's whole key.
    pub key: Option<FieldText>,
    /// Text that the message's error, or the pattern of that error, contains.
    pub error: Option<String>,
    /// The `error` of the [`ErrorCount`] that counts the message.
    pub exact_error: Option<String>,
}

impl Selection {
    /// Returns whether there is no condition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.key.is_none() && !self.has_error()
    }

    /// Returns whether there is a condition on the error.
    #[must_use]
    pub fn has_error(&self) -> bool {
        self.error.is_some() || self.exact_error.is_some()
    }

    /// Returns the name and the bytes of each condition.
    pub fn conditions(&self) -> impl Iterator<Item = (&'static str, &[u8])> {
        let key = self.key.as_ref().map(|key| ("key", key.as_ref()));
        let error = self.error.as_ref().map(|error| ("error", error.as_bytes()));
        let exact_error = self.exact_error.as_ref().map(|error| ("exactError", error.as_bytes()));
        key.into_iter().chain(error).chain(exact_error)
    }
}

/// The [`Selection`] of an unfinished redrive or purge, in a stream's settings.
///
/// Version 0.11 stops trimming a stream whose settings have an unknown field. An exact error is therefore
/// packed into `error`, where that version finds no match for it, and changes nothing.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSelection {
    key: Option<FieldText>,
    error: Option<String>,
}

impl From<Selection> for StoredSelection {
    fn from(Selection { key, error, exact_error }: Selection) -> Self {
        let looks_packed = error.as_ref().is_some_and(|error| error.starts_with(PACKED_ERRORS));
        if exact_error.is_none() && !looks_packed {
            return StoredSelection { key, error };
        }
        let both = serde_json::json!([error, exact_error]);
        StoredSelection { key, error: Some(format!("{PACKED_ERRORS}{both}")) }
    }
}

impl From<StoredSelection> for Selection {
    fn from(StoredSelection { key, error }: StoredSelection) -> Self {
        let packed = error.as_deref().and_then(|error| error.strip_prefix(PACKED_ERRORS));
        let both: Option<(Option<String>, Option<String>)> =
            packed.and_then(|json| serde_json::from_str(json).ok());
        let (error, exact_error) = both.unwrap_or((error, None));
        Selection { key, error, exact_error }
    }
}

/// The number of messages whose errors differ at most in numbers and IDs, but not in a status code.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorCount {
    /// The first 512 bytes of the error. If the errors differ, `<n>` replaces each word with a digit,
    /// except a status code. Pass it as `exactError` to select these messages. Empty for messages without an
    /// error.
    pub error: String,
    /// The number of messages.
    pub count: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_selection_has_only_the_fields_of_version_0_11() {
        for (error, exact_error, stored) in [
            (Some("time"), None, "time"),
            (None, Some("timeout"), "\0[null,\"timeout\"]"),
            (Some("time"), Some("timeout"), "\0[\"time\",\"timeout\"]"),
            (Some("\0[null,null]"), None, "\0[\"\\u0000[null,null]\",null]"),
        ] {
            let selection = Selection {
                key: None,
                error: error.map(str::to_owned),
                exact_error: exact_error.map(str::to_owned),
            };
            let written = json!(selection);
            assert_eq!(written, json!({"key": null, "error": stored}));
            assert_eq!(serde_json::from_value::<Selection>(written).unwrap(), selection);
        }
    }
}
