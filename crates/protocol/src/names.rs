//! Validation of stream prefixes, consumer groups, member IDs and key prefixes (protocol:
//! "Terminology").

use std::fmt;

use thiserror::Error;

/// Maximum name length in UTF-8 bytes (protocol: "Terminology").
pub const MAX_NAME_BYTES: usize = 512;

/// The reason a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NameError {
    /// Empty, or white space only.
    #[error("{field} is blank: at least one visible character is required")]
    Blank {
        /// The JSON or path name of the field.
        field: &'static str,
    },
    /// More than [`MAX_NAME_BYTES`].
    #[error("{field} has {bytes} bytes: at most {MAX_NAME_BYTES} bytes of UTF-8 are allowed")]
    TooLong {
        /// The JSON or path name of the field.
        field: &'static str,
        /// Its length in bytes.
        bytes: usize,
    },
    /// A control character, NUL included.
    #[error("{field} contains the control character U+{code:04X}")]
    Control {
        /// The JSON or path name of the field.
        field: &'static str,
        /// The character's code point.
        code: u32,
    },
    /// `{` or `}`, which would change the cluster slot of a key.
    #[error("{field} contains a brace: {{ and }} are reserved for Redis hash tags")]
    Brace {
        /// The JSON or path name of the field.
        field: &'static str,
    },
    /// `.` or `..`, which HTTP clients remove from a URL path even if it is percent-encoded.
    #[error("{field} must not be `.` or `..`: no URL can address it")]
    DotSegment {
        /// The JSON or path name of the field.
        field: &'static str,
    },
    /// A space at either end of a new name, which would look the same as the name without it.
    #[error("{field} {name:?} begins or ends with a space, which a new name must not")]
    Padded {
        /// The JSON or path name of the field.
        field: &'static str,
        /// The name.
        name: String,
    },
}

/// Checks the name of a stream or a group that does not exist yet. Existing names need not pass.
///
/// # Errors
/// Fails if the name begins or ends with a space, even one without width (protocol: "Terminology").
pub fn check_unpadded(field: &'static str, name: &str) -> Result<(), NameError> {
    let is_space =
        |character: char| character.is_whitespace() || matches!(character, '\u{200b}' | '\u{feff}');
    if name.starts_with(is_space) || name.ends_with(is_space) {
        return Err(NameError::Padded { field, name: name.to_owned() });
    }
    Ok(())
}

fn check_addressable(field: &'static str, name: &str) -> Result<(), NameError> {
    if matches!(name, "." | "..") { Err(NameError::DotSegment { field }) } else { Ok(()) }
}

fn check(field: &'static str, name: &str, braces_allowed: bool) -> Result<(), NameError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(NameError::TooLong { field, bytes: name.len() });
    }
    if let Some(control) = name.chars().find(|character| character.is_control()) {
        return Err(NameError::Control { field, code: control.into() });
    }
    if name.chars().all(char::is_whitespace) {
        return Err(NameError::Blank { field });
    }
    if !braces_allowed && name.contains(['{', '}']) {
        return Err(NameError::Brace { field });
    }
    Ok(())
}

/// Checks a stream prefix: not blank, no braces, no control characters, at most 512 bytes.
///
/// # Errors
/// Returns the first violated rule.
pub fn check_stream_prefix(name: &str) -> Result<(), NameError> {
    check("streamPrefix", name, false)
}

/// Checks a consumer group: same rules as a stream prefix.
///
/// # Errors
/// Returns the first violated rule.
pub fn check_consumer_group(name: &str) -> Result<(), NameError> {
    check("consumerGroup", name, false)
}

/// Checks a member id: not blank, `.` or `..`, no control characters, at most 512 bytes.
///
/// # Errors
/// Returns the first violated rule.
pub fn check_member_id(name: &str) -> Result<(), NameError> {
    check("memberId", name, true)?;
    check_addressable("memberId", name)
}

/// Checks the configured prefix of the coordinator's own keys: same rules as a stream prefix.
///
/// # Errors
/// Returns the first violated rule.
pub fn check_key_prefix(name: &str) -> Result<(), NameError> {
    check("key prefix", name, false)
}

/// Identifies a group by its validated stream prefix and consumer group name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupKey {
    stream_prefix: String,
    consumer_group: String,
}

impl GroupKey {
    /// Creates a group key.
    ///
    /// # Errors
    /// Fails if either name is invalid (protocol: "Terminology").
    pub fn new(
        stream_prefix: impl Into<String>,
        consumer_group: impl Into<String>,
    ) -> Result<Self, NameError> {
        let stream_prefix = stream_prefix.into();
        let consumer_group = consumer_group.into();
        check_stream_prefix(&stream_prefix)?;
        check_consumer_group(&consumer_group)?;
        Ok(GroupKey { stream_prefix, consumer_group })
    }

    /// Checks that a URL can address the group, which is required to create it.
    ///
    /// [`Self::new`] does not check this, so that a stored group with such a name still loads.
    ///
    /// # Errors
    /// Fails if either name is `.` or `..` (protocol: "Terminology").
    pub fn check_addressable(&self) -> Result<(), NameError> {
        check_addressable("streamPrefix", &self.stream_prefix)?;
        check_addressable("consumerGroup", &self.consumer_group)
    }

    /// The stream prefix, e.g. `order-events`.
    #[must_use]
    pub fn stream_prefix(&self) -> &str {
        &self.stream_prefix
    }

    /// The consumer group, e.g. `billing`.
    #[must_use]
    pub fn consumer_group(&self) -> &str {
        &self.consumer_group
    }

    /// Returns `streamPrefix:consumerGroup`, the hash tag of this group's Redis keys.
    ///
    /// Different groups can collide: `a:b` + `c` and `a` + `b:c` have the same tag (protocol:
    /// "Redis storage").
    #[must_use]
    pub fn hash_tag(&self) -> String {
        format!("{}:{}", self.stream_prefix, self.consumer_group)
    }
}

impl fmt::Display for GroupKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.stream_prefix, self.consumer_group)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn accepts_valid_names() {
        for name in ["orders", "a:b", "주문", "🚚", "a/b#c?d%e", " spaced ", &"x".repeat(512)] {
            assert_eq!(check_stream_prefix(name), Ok(()), "{name}");
        }
        assert_eq!(check_member_id("pod-{1}"), Ok(()));
    }

    #[test]
    fn rejects_invalid_names() {
        let field = "streamPrefix";
        assert_eq!(check_stream_prefix(""), Err(NameError::Blank { field }));
        assert_eq!(check_stream_prefix(" \u{3000}"), Err(NameError::Blank { field }));
        assert_eq!(check_stream_prefix("a{b"), Err(NameError::Brace { field }));
        assert_eq!(check_stream_prefix("a}b"), Err(NameError::Brace { field }));
        assert_eq!(check_stream_prefix("a\0b"), Err(NameError::Control { field, code: 0 }));
        assert_eq!(check_stream_prefix("a\u{85}"), Err(NameError::Control { field, code: 0x85 }));
        assert_eq!(check_stream_prefix("\n"), Err(NameError::Control { field, code: 10 }));
        assert_eq!(check_stream_prefix(&"é".repeat(257)), Err(NameError::TooLong { field, bytes: 514 }));
    }

    #[test]
    fn a_new_name_has_no_space_at_either_end() {
        for name in ["g ", " g", "g\u{a0}", "\u{feff}g"] {
            assert_matches!(check_unpadded("consumerGroup", name), Err(NameError::Padded { .. }), "{name:?}");
        }
        assert_eq!(check_unpadded("consumerGroup", "a b"), Ok(()));
    }

    #[test]
    fn different_groups_can_share_a_hash_tag() {
        let one = GroupKey::new("a:b", "c").unwrap();
        let other = GroupKey::new("a", "b:c").unwrap();
        assert_ne!(one, other);
        assert_eq!(one.hash_tag(), other.hash_tag());
    }
}
