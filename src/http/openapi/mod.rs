//! `/openapi.json` and `/docs` (protocol 8): made from the route table and the types that are read and written.

pub(crate) mod reference;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use actix_web::HttpResponse;
use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use rsc_actors::{ActorStatus, GroupList};
use rsc_protocol::admin::{
    CreateGroupRequest, CreateStreamRequest, CreateStreamResponse, DeleteGroupRequest, EvictRequest,
    EvictResponse, GroupResponse,
};
use rsc_protocol::audit::AuditResponse;
use rsc_protocol::auth::{LoginRequest, LoginResponse, SessionResponse};
use rsc_protocol::monitoring::{ConsumptionResponse, HistoryResponse, MessagesResponse, OffsetsResponse};
use rsc_protocol::resharding::{
    MigrationResponse, MigrationsResponse, RollbackRequest, ScalePlan, ScaleRequest, ScaleResponse,
};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{ErrorBody, HeartbeatRequest, HeartbeatResponse};
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::extract::query;
use super::handlers::assignments::{AssignmentRow, Assignments};
use super::handlers::grafana::{FlatChoice, FlatGroupRow, FlatMemberRow, FlatMessageRow, FlatShardRow};
use super::handlers::members::Members;
use super::handlers::monitoring::{Compatibility, Health};
use super::handlers::probes::Up;
use super::middleware::access::Access;
use super::routes::{self, Operation};
use crate::console;

/// A schema by reference; what it refers to is added to the document.
type SchemaOf = fn(&mut Schemas) -> Value;
type Schemas = BTreeMap<String, Value>;

/// What the table does not say about an operation.
pub(super) struct OperationDoc {
    summary: &'static str,
    request: Option<SchemaOf>,
    /// Every answer that is no error.
    responses: Vec<(u16, Content)>,
    headers: &'static [Header],
}

/// What an answer carries.
enum Content {
    Json(SchemaOf),
    /// Text of one of these media types.
    Text(&'static [&'static str]),
    Empty,
}

/// A header of a request that decides about the answer.
struct Header {
    name: &'static str,
    description: &'static str,
    schema: fn() -> Value,
}

fn schema<T: ToSchema>(schemas: &mut Schemas) -> Value {
    let mut all = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut all);
    for (name, schema) in all {
        schemas.entry(name).or_insert_with(|| serde_json::to_value(schema).unwrap_or_default());
    }
    json!({"$ref": format!("#/components/schemas/{}", T::name())})
}

fn array<T: ToSchema>(schemas: &mut Schemas) -> Value {
    json!({"type": "array", "items": schema::<T>(schemas)})
}

fn read(summary: &'static str, response: SchemaOf) -> OperationDoc {
    OperationDoc { summary, request: None, responses: vec![(200, Content::Json(response))], headers: &[] }
}

fn mutation(summary: &'static str, request: SchemaOf, status: u16, response: SchemaOf) -> OperationDoc {
    OperationDoc {
        summary,
        request: Some(request),
        responses: vec![(status, Content::Json(response))],
        headers: &[],
    }
}

/// An answer that is a text of another kind.
fn text_response(summary: &'static str, media_types: &'static [&'static str]) -> OperationDoc {
    OperationDoc { summary, request: None, responses: vec![(200, Content::Text(media_types))], headers: &[] }
}

impl OperationDoc {
    /// It may be answered so as well.
    fn or(mut self, status: u16, content: Content) -> Self {
        self.responses.push((status, content));
        self
    }

    /// It heeds these headers.
    fn with_headers(mut self, headers: &'static [Header]) -> Self {
        self.headers = headers;
        self
    }
}

const LAST_EVENT_ID: Header = Header {
    name: "Last-Event-ID",
    description: "the id of the last event that was heard; what came after it is sent first. Goes before `lastEventId`",
    schema: message_id,
};
const IF_NONE_MATCH: Header = Header {
    name: "If-None-Match",
    description: "the `ETag` of an answer that the caller has; 304 where it is still so",
    schema: || json!({"type": "string"}),
};

fn message_id() -> Value {
    json!({"type": "string", "pattern": "^[0-9]+-[0-9]+$"})
}

/// Any object: the document itself.
fn object(_: &mut Schemas) -> Value {
    json!({"type": "object"})
}

/// What there is to say about an operation, by its id; a test keeps this and the table together.
pub(super) fn operation_doc(id: &str) -> Option<OperationDoc> {
    Some(match id {
        "livez" => read("The process is alive", schema::<Up>),
        "readyz" => read("Work can be taken: not terminating, and the store answers", schema::<Up>),
        "metrics" => {
            text_response("Everything counted in this process, as Prometheus reads it", &["text/plain"])
        }
        "openapi" => read("This document", object),
        "docs" => text_response("The reference page of this API", &["text/html"]),
        "console" => text_response("The operators' console", &["text/html"])
            .or(304, Content::Empty)
            .with_headers(&[IF_NONE_MATCH]),
        "console_asset" => text_response("What the console's page consists of", console::MEDIA_TYPES)
            .or(304, Content::Empty)
            .with_headers(&[IF_NONE_MATCH]),
        "login" => mutation(
            "A bearer token for a username and password",
            schema::<LoginRequest>,
            200,
            schema::<LoginResponse>,
        ),
        "create_stream" => mutation(
            "Create a stream with its first groups",
            schema::<CreateStreamRequest>,
            201,
            schema::<CreateStreamResponse>,
        ),
        "scale_stream" => mutation(
            "Change a stream's shard count in all of its groups; 200 with a plan where `dryRun` is true",
            schema::<ScaleRequest>,
            202,
            schema::<ScaleResponse>,
        )
        .or(200, Content::Json(schema::<ScalePlan>)),
        "scale_group" => mutation(
            "As scale_stream, where the group is the stream's only one",
            schema::<ScaleRequest>,
            202,
            schema::<ScaleResponse>,
        )
        .or(200, Content::Json(schema::<ScalePlan>)),
        "migration" | "monitored_migration" => {
            read("One migration, and what it waits for", schema::<MigrationResponse>)
        }
        "roll_back" => mutation(
            "Take a migration back in all groups of the stream",
            schema::<RollbackRequest>,
            202,
            schema::<MigrationResponse>,
        ),
        "group" | "group_summary" => read("A group at a glance", schema::<GroupResponse>),
        "create_group" => mutation(
            "Create one group; the first of a prefix makes the stream",
            schema::<CreateGroupRequest>,
            201,
            schema::<GroupResponse>,
        ),
        "delete_group" => mutation(
            "Delete a group; returns it as it was",
            schema::<DeleteGroupRequest>,
            200,
            schema::<GroupResponse>,
        ),
        "producer_routing" => read(
            "What producers are told: how many shards there are, and for how long that is good",
            schema::<ProducerRouting>,
        )
        .or(304, Content::Empty)
        .with_headers(&[IF_NONE_MATCH]),
        "heartbeat" => {
            mutation("A member's heartbeat", schema::<HeartbeatRequest>, 200, schema::<HeartbeatResponse>)
        }
        "evict_member" => mutation(
            "End a membership: the member is fenced at once, its shards are held until its lease would have run out",
            schema::<EvictRequest>,
            200,
            schema::<EvictResponse>,
        ),
        "health" => read("How this instance is, and what is wrong", schema::<Health>),
        "session" => read("Who the caller is", schema::<SessionResponse>),
        "compatibility" => read("What this coordinator speaks and stores", schema::<Compatibility>),
        "audit" => read("Who changed what, newest first", schema::<AuditResponse>),
        "events" => text_response(
            "Changes of groups as server-sent events, resumable by Last-Event-ID",
            &["text/event-stream"],
        )
        .with_headers(&[LAST_EVENT_ID]),
        "groups" => read("Every group at a glance", schema::<GroupList>),
        "members" => read("Every remembered member of a group", schema::<Members<'static>>),
        "assignments" => read(
            "Who should own what, who does, and what each missing piece waits for",
            schema::<Assignments<'static>>,
        ),
        "migrations" => read("A group's migrations, oldest first", schema::<MigrationsResponse>),
        "offsets" => read("What each shard holds, and how far it has been read", schema::<OffsetsResponse>),
        "consumption" => {
            read("What each member reads, as it reports and as Redis says", schema::<ConsumptionResponse>)
        }
        "messages" => read("Records of one shard, page by page", schema::<MessagesResponse>),
        "history" => read("What happened to a group, newest first", schema::<HistoryResponse>),
        "actor" => read("What the group's actor in this process does", schema::<ActorStatus>),
        "grafana_groups" => read("Groups as flat rows", array::<FlatGroupRow>),
        "grafana_stream_options" => read("Streams to choose from", array::<FlatChoice>),
        "grafana_group_options" => read("Groups to choose from", array::<FlatChoice>),
        "grafana_shard_options" => read("Shards to choose from", array::<FlatChoice>),
        "grafana_members" => read("Members as flat rows", array::<FlatMemberRow>),
        "grafana_shards" => read("Shards as flat rows", array::<FlatShardRow>),
        "grafana_assignments" => read("Who owns which shard, as flat rows", array::<AssignmentRow>),
        "grafana_messages" => read("The newest records of one shard as flat rows", array::<FlatMessageRow>),
        _ => return None,
    })
}

/// Names in paths.
const PATH_PARAMETERS: &[(&str, &str)] = &[
    ("p", "the stream prefix, percent-encoded"),
    ("g", "the consumer group, percent-encoded"),
    ("m", "the member's id, percent-encoded"),
    ("id", "the migration's id"),
    ("i", "the shard's index"),
    ("asset", "the name of a file of the console"),
];

/// What a parameter of a query is; a test holds that every one is known.
fn in_query(name: &str) -> (&'static str, Value) {
    let text = json!({"type": "string"});
    match name {
        "limit" => (
            "rows of a page",
            json!({"type": "integer", "minimum": 1, "maximum": query::MAX_LIMIT, "default": query::DEFAULT_LIMIT}),
        ),
        "before" => ("only what is older: `next` of the page before", message_id()),
        "id" => ("one record alone; not together with the others", message_id()),
        "order" => {
            ("oldest or newest first", json!({"type": "string", "enum": ["asc", "desc"], "default": "asc"}))
        }
        "from" | "to" => (
            "end of the range: a record id, `(` and a record id to leave that one out, or milliseconds",
            json!({"type": "string", "pattern": r"^(\(?[0-9]+-[0-9]+|[0-9]+)$"}),
        ),
        "shard" => ("the shard's index", json!({"type": "integer", "minimum": 0})),
        "stream" => ("only this stream prefix", text),
        "group" => ("only this consumer group", text),
        "lastEventId" => ("as the header Last-Event-ID, for clients that cannot send it", message_id()),
        _ => ("", text),
    }
}

/// The document, as JSON.
static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_string());

/// The document.
pub(super) fn document() -> Value {
    let mut schemas = Schemas::new();
    let error = schema::<ErrorBody>(&mut schemas);
    let mut paths: BTreeMap<String, serde_json::Map<String, Value>> = BTreeMap::new();
    for operation in routes::operations() {
        let Some(doc) = operation_doc(operation.id) else { continue };
        let entry = operation_object(&operation, &doc, &error, &mut schemas);
        paths.entry(operation.path.clone()).or_default().insert(operation.method.to_ascii_lowercase(), entry);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Redis Stream Coordinator",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Who may read which shard of a sharded Redis Stream. The rules behind it: docs/protocol.md.",
            "license": {"name": "MIT OR Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"},
                "basic": {"type": "http", "scheme": "basic"},
            },
        },
    })
}

fn operation_object(
    operation: &Operation,
    doc: &OperationDoc,
    error: &Value,
    schemas: &mut Schemas,
) -> Value {
    let in_path = operation.path.split(['{', '}']).skip(1).step_by(2);
    let in_path = in_path.map(|name| {
        let description = PATH_PARAMETERS
            .iter()
            .find(|(known, _)| *known == name)
            .map_or("", |(_, description)| description);
        let schema =
            if name == "i" { json!({"type": "integer", "minimum": 0}) } else { json!({"type": "string"}) };
        json!({"name": name, "in": "path", "required": true, "description": description, "schema": schema})
    });
    let in_query = operation.parameters.iter().map(|name| {
        let (description, schema) = in_query(name);
        let required = operation.id == "grafana_messages" && *name != "limit";
        json!({"name": name, "in": "query", "required": required, "description": description, "schema": schema})
    });
    let in_header = doc.headers.iter().map(|header| {
        json!({"name": header.name, "in": "header", "required": false, "description": header.description, "schema": (header.schema)()})
    });
    let parameters: Vec<_> = in_path.chain(in_query).chain(in_header).collect();
    let error_response = json!({"description": "refused or failed: errorCode says why, and what to do", "content": {"application/json": {"schema": error}}});
    let mut object = json!({
        "operationId": operation.id,
        "summary": doc.summary,
        "tags": [operation.tag()],
        "parameters": parameters,
        "responses": {"default": error_response},
        "x-roles": operation.roles(),
    });
    for (status, content) in &doc.responses {
        let mut response = json!({"description": "done"});
        match content {
            Content::Json(schema) => {
                response["content"] = json!({"application/json": {"schema": schema(schemas)}});
            }
            Content::Text(media_types) => {
                let text = json!({"schema": {"type": "string"}});
                response["content"] = media_types.iter().map(|name| (*name, text.clone())).collect();
            }
            Content::Empty => response["description"] = "not modified".into(),
        }
        object["responses"][status.to_string()] = response;
    }
    if let Some(request) = doc.request {
        object["requestBody"] =
            json!({"required": true, "content": {"application/json": {"schema": request(schemas)}}});
    }
    object["security"] = match operation.access {
        Access::Public => json!([]),
        // Nobody, unless the configuration asks for somebody.
        Access::Scrape | Access::Member | Access::Routing => json!([{}, {"bearer": []}, {"basic": []}]),
        Access::Data => json!([{"bearer": []}, {"basic": []}]),
    };
    object
}

/// `GET /openapi.json`.
pub(super) async fn openapi() -> HttpResponse {
    HttpResponse::Ok()
        .insert_header((CONTENT_TYPE, "application/json"))
        .insert_header((CACHE_CONTROL, "no-cache"))
        .body(DOCUMENT.as_str())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_operation_is_in_the_document_and_every_reference_leads_somewhere() {
        let document = document();
        let mut ids = BTreeSet::new();
        for operation in routes::operations() {
            assert!(operation_doc(operation.id).is_some(), "{} is not described", operation.id);
            assert!(ids.insert(operation.id), "{} is there twice", operation.id);
            let entry = &document["paths"][&operation.path][operation.method.to_ascii_lowercase()];
            assert_eq!(entry["operationId"], operation.id);
            let in_path: Vec<_> = operation.path.matches('{').collect();
            let named =
                entry["parameters"].as_array().unwrap().iter().filter(|parameter| parameter["in"] == "path");
            assert_eq!(named.count(), in_path.len(), "{}", operation.path);
        }
        let listed =
            document["paths"].as_object().unwrap().values().map(|methods| methods.as_object().unwrap().len());
        assert_eq!(listed.sum::<usize>(), ids.len());
        assert!(!document.to_string().contains("\"description\":\"\",\"in\":"));
        check_references(&document, &document);
    }

    fn check_references(value: &Value, document: &Value) {
        match value {
            Value::Object(fields) => {
                if let Some(to) = fields.get("$ref").and_then(Value::as_str) {
                    assert!(document.pointer(&to[1..]).is_some_and(|there| !there.is_null()), "{to}");
                }
                fields.values().for_each(|value| check_references(value, document));
            }
            Value::Array(values) => values.iter().for_each(|value| check_references(value, document)),
            _ => {}
        }
    }
}
