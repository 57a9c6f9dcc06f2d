//! Enums that keep a value from a newer version, so that it can be shown (protocol: "HTTP API").

use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The longest [`UnknownName`]. Every error that has an `ErrorCode` grows with it.
const MAX_NAME_BYTES: usize = 39;

/// The wire name of an enum value that this version does not know.
///
/// It has 1 to 39 printable ASCII characters, so it is safe to print. They are stored inline, so the
/// enums stay `Copy`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnknownName {
    bytes: [u8; MAX_NAME_BYTES],
    length: u8,
}

impl UnknownName {
    fn parse(name: &str) -> Option<Self> {
        if name.is_empty() || !name.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return None;
        }
        let mut bytes = [0; MAX_NAME_BYTES];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        Some(UnknownName { bytes, length: u8::try_from(name.len()).ok()? })
    }

    /// Returns the name as it was sent.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..usize::from(self.length)]).unwrap_or_default()
    }
}

impl fmt::Debug for UnknownName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(formatter)
    }
}

impl Serialize for UnknownName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for UnknownName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        UnknownName::parse(&name).ok_or_else(|| D::Error::custom("invalid name of an enum value"))
    }
}

/// Defines an enum with a last variant `Other`, which has any value that the listed ones do not match.
///
/// `Other` holds an [`UnknownName`], unless `other: TYPE` follows the enum. The OpenAPI schema has only
/// the listed values, because a coordinator sends those.
macro_rules! open_enum {
    ($(#[$($attribute:tt)+])+ pub enum $name:ident { $($variants:tt)+ }) => {
        open_enum! { $(#[$($attribute)+])+ pub enum $name { $($variants)+ } other: $crate::UnknownName }
    };
    ($(#[$($attribute:tt)+])+ pub enum $name:ident { $($variants:tt)+ } other: $other:ty) => {
        $(#[$($attribute)+])+
        pub enum $name {
            $($variants)+
            /// A value from a newer version, as it was sent.
            #[serde(untagged)]
            Other($other),
        }

        #[cfg(feature = "openapi")]
        const _: () = {
            use utoipa::openapi::{RefOr, Schema};

            #[derive(utoipa::ToSchema)]
            $(#[$($attribute)+])+
            enum Listed { $($variants)+ }

            impl utoipa::PartialSchema for $name {
                fn schema() -> RefOr<Schema> {
                    <Listed as utoipa::PartialSchema>::schema()
                }
            }

            impl utoipa::ToSchema for $name {
                fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
                    <Listed as utoipa::ToSchema>::schemas(schemas);
                }
            }
        };
    };
}

pub(crate) use open_enum;

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use crate::ErrorCode;
    use crate::problems::{Problem, ProblemKind, Severity};

    #[test]
    fn keeps_unknown_values() {
        let sent = json!({
            "kind": "DISK_FULL",
            "severity": "CRITICAL",
            "shards": [],
            "title": "The disk is full",
            "detail": "Nothing can be written.",
            "nextStep": {"text": "Free space", "action": {"type": "FREE_SPACE", "bytes": 7}},
        });
        let problem: Problem = from_value(sent.clone()).unwrap();
        assert_eq!(json!(problem), sent);
        assert_eq!(json!(from_value::<ErrorCode>(json!("DISK_FULL")).unwrap()), "DISK_FULL");
        assert_eq!(from_value::<Severity>(json!("ERROR")).unwrap(), Severity::Error);
    }

    #[test]
    fn rejects_what_is_not_a_printable_name() {
        for value in [json!(""), json!("\u{1b}[2J"), json!("A".repeat(40)), json!(7)] {
            assert!(from_value::<ProblemKind>(value.clone()).is_err(), "{value}");
        }
    }
}
