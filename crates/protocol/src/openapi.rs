//! Schemas of types that are written as something else than their fields say.

use std::borrow::Cow;

use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Schema, Type};
use utoipa::openapi::{KnownFormat, RefOr, SchemaFormat};
use utoipa::{PartialSchema, ToSchema};

use crate::error::ErrorCode;
use crate::monitoring::{EntryId, FieldText};
use crate::time::Timestamp;

// By hand, because utoipa does not see a name that a macro hands to `serde(rename)`.
impl PartialSchema for ErrorCode {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(Some(ErrorCode::ALL.iter().map(|code| code.as_str())))
            .description(Some("A code that a client can act upon; its page is docs/errors/<CODE>.md."))
            .into()
    }
}

impl ToSchema for ErrorCode {
    fn name() -> Cow<'static, str> {
        "ErrorCode".into()
    }
}

impl PartialSchema for Timestamp {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::DateTime)))
            .description(Some("An instant in UTC, with milliseconds."))
            .into()
    }
}

impl ToSchema for Timestamp {
    fn name() -> Cow<'static, str> {
        "Timestamp".into()
    }
}

impl PartialSchema for EntryId {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some("^[0-9]+-[0-9]+$"))
            .description(Some("The id of a record in a Redis stream: milliseconds-sequence."))
            .into()
    }
}

impl ToSchema for EntryId {
    fn name() -> Cow<'static, str> {
        "RecordId".into()
    }
}

impl PartialSchema for FieldText {
    fn schema() -> RefOr<Schema> {
        let text = || ObjectBuilder::new().schema_type(Type::String);
        let bytes = ObjectBuilder::new().property("base64", text()).required("base64");
        OneOfBuilder::new()
            .item(text())
            .item(bytes)
            .description(Some("Any bytes: a string where they are UTF-8, else an object with their base64."))
            .into()
    }
}

impl ToSchema for FieldText {
    fn name() -> Cow<'static, str> {
        "FieldText".into()
    }
}
