//! Generates the OpenAPI document from the route table and the API types.

use std::collections::BTreeMap;

use actix_web::http::Method;
use rsc_coordinator::ActorStatus;
use rsc_protocol::admin::{
    CreateGroupRequest, CreateStreamRequest, CreateStreamResponse, DeleteGroupRequest, EvictRequest,
    EvictResponse, GroupResponse,
};
use rsc_protocol::audit::AuditResponse;
use rsc_protocol::auth::{LoginRequest, LoginResponse, LogoutResponse, SessionResponse};
use rsc_protocol::controls::{
    CancelSeekRequest, ControlsResponse, PauseRequest, ResumeRequest, SeekRequest, SettingsRequest,
};
use rsc_protocol::diagnostics::{Assignments, Members};
use rsc_protocol::erasure::{EraseRequest, EraseResponse};
use rsc_protocol::instance::{Compatibility, GroupList, Health};
use rsc_protocol::key_operations::{KeyStatus, RetryRequest, RetryResponse};
use rsc_protocol::lag::{GroupLag, LagHistory, LagList, RepairRequest, RepairResponse};
use rsc_protocol::monitoring::{HistoryResponse, MessagesResponse, OffsetsResponse};
use rsc_protocol::ordering::{GiveUpOrderRequest, GiveUpOrderResponse, OrderStatus};
use rsc_protocol::pending::{PendingResponse, SkipRequest, SkipResponse};
use rsc_protocol::resize::{
    MigrationResponse, MigrationsResponse, RollbackRequest, ScalePlan, ScaleRequest, ScaleResponse,
};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::search::SearchResponse;
use rsc_protocol::streams::{
    DeadLetterList, DeadLetterRequest, DeadLetterResponse, DeleteStreamRequest, DeleteStreamResponse,
    RetentionRequest, RetentionResponse, StreamList,
};
use rsc_protocol::will::WillRequest;
use rsc_protocol::{ErrorBody, HeartbeatRequest, HeartbeatResponse};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::console;
use crate::http::extract::query;
use crate::http::handlers::probes::Up;
use crate::http::route_spec::{Access, LOGOUT, RouteSpec, SEARCH};

/// Registers a type's schemas and returns a reference to it.
type SchemaOf = fn(&mut Schemas) -> Value;
type Schemas = BTreeMap<String, Value>;

/// The documentation of one operation.
struct OperationDoc {
    summary: &'static str,
    request: Option<SchemaOf>,
    /// Successful responses by status.
    responses: Vec<(u16, Content)>,
    headers: &'static [Header],
}

/// The body of a response.
enum Content {
    Json(SchemaOf),
    /// Text of one of these media types.
    Text(&'static [&'static str]),
    Empty,
}

/// A request header that an operation supports.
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

fn read(summary: &'static str, response: SchemaOf) -> OperationDoc {
    OperationDoc { summary, request: None, responses: vec![(200, Content::Json(response))], headers: &[] }
}

fn routing(summary: &'static str) -> OperationDoc {
    read(summary, schema::<ProducerRouting>).or(304, Content::Empty).with_headers(&[IF_NONE_MATCH])
}

fn mutation(summary: &'static str, request: SchemaOf, status: u16, response: SchemaOf) -> OperationDoc {
    OperationDoc {
        summary,
        request: Some(request),
        responses: vec![(status, Content::Json(response))],
        headers: &[],
    }
}

fn control(summary: &'static str, request: SchemaOf) -> OperationDoc {
    mutation(summary, request, 200, schema::<ControlsResponse>)
}

fn text_response(summary: &'static str, media_types: &'static [&'static str]) -> OperationDoc {
    OperationDoc { summary, request: None, responses: vec![(200, Content::Text(media_types))], headers: &[] }
}

impl OperationDoc {
    /// Adds an alternative response.
    fn or(mut self, status: u16, content: Content) -> Self {
        self.responses.push((status, content));
        self
    }

    fn with_headers(mut self, headers: &'static [Header]) -> Self {
        self.headers = headers;
        self
    }
}

const IF_NONE_MATCH: Header = Header {
    name: "If-None-Match",
    description: "The `ETag` of a cached response. Returns 304 if it is still current.",
    schema: || json!({"type": "string"}),
};

fn message_id() -> Value {
    json!({"type": "string", "pattern": "^[0-9]+-[0-9]+$"})
}

fn object(_: &mut Schemas) -> Value {
    json!({"type": "object"})
}

/// Returns the documentation for an operation ID. A test checks that every route has an entry.
fn operation_doc(id: &str) -> Option<OperationDoc> {
    Some(match id {
        "livez" => read("Liveness probe", schema::<Up>),
        "readyz" => {
            read("Readiness probe: the store is reachable and the server is not shutting down", schema::<Up>)
        }
        "metrics" => text_response("Get metrics in Prometheus text format", &["text/plain"]),
        "openapi" => read("Get this OpenAPI document", object),
        "docs" => text_response("Get the API reference page", &["text/html"]),
        "root" => OperationDoc {
            summary: "Go to the web console",
            request: None,
            responses: vec![(302, Content::Empty)],
            headers: &[],
        },
        "console" => text_response("Get the web console", &["text/html"])
            .or(304, Content::Empty)
            .with_headers(&[IF_NONE_MATCH]),
        "console_asset" => text_response("Get a static file of the web console", console::MEDIA_TYPES)
            .or(304, Content::Empty)
            .with_headers(&[IF_NONE_MATCH]),
        "login" => mutation(
            "Exchange a username and password for a bearer token",
            schema::<LoginRequest>,
            200,
            schema::<LoginResponse>,
        ),
        LOGOUT => read("Revoke the bearer token that is sent with this request", schema::<LogoutResponse>),
        "create_stream" => mutation(
            "Create a stream with its first groups, or return a plan (200) if `dryRun` is true",
            schema::<CreateStreamRequest>,
            201,
            schema::<CreateStreamResponse>,
        )
        .or(200, Content::Json(schema::<CreateStreamResponse>)),
        "delete_stream" => mutation(
            "Delete a stream's groups, and its messages if `deleteData` is true",
            schema::<DeleteStreamRequest>,
            200,
            schema::<DeleteStreamResponse>,
        ),
        "streams" => read("List streams", schema::<StreamList>),
        "retention" => {
            read("Get a stream's retention and the groups that hold it back", schema::<RetentionResponse>)
        }
        "set_retention" => mutation(
            "Set a stream's replay window, or turn retention off",
            schema::<RetentionRequest>,
            200,
            schema::<RetentionResponse>,
        ),
        "pending" => read(
            "List a group's blocked and busiest keys, or get the status of one key",
            |schemas| json!({"oneOf": [schema::<PendingResponse>(schemas), schema::<KeyStatus>(schemas)]}),
        ),
        "retry" => mutation(
            "Retry failing messages now, instead of after their delay",
            schema::<RetryRequest>,
            200,
            schema::<RetryResponse>,
        ),
        "skip" => mutation(
            "Dead-letter pending messages or a key's whole backlog, so that their keys continue",
            schema::<SkipRequest>,
            200,
            schema::<SkipResponse>,
        ),
        "dead_letters" => {
            read("Count a group's dead letters by error, and list them", schema::<DeadLetterList>)
        }
        "redrive_dead_letters" => mutation(
            "Return dead letters to the stream, for this group only",
            schema::<DeadLetterRequest>,
            200,
            schema::<DeadLetterResponse>,
        ),
        "purge_dead_letters" => {
            mutation("Delete dead letters", schema::<DeadLetterRequest>, 200, schema::<DeadLetterResponse>)
        }
        "scale_stream" => mutation(
            "Change a stream's shard count or mode, or return a plan (200) if `dryRun` is true",
            schema::<ScaleRequest>,
            202,
            schema::<ScaleResponse>,
        )
        .or(200, Content::Json(schema::<ScalePlan>)),
        "scale_group" => mutation(
            "Change the shard count of a stream that has only this group",
            schema::<ScaleRequest>,
            202,
            schema::<ScaleResponse>,
        )
        .or(200, Content::Json(schema::<ScalePlan>)),
        "migration" | "monitored_migration" => {
            read("Get the status of a migration", schema::<MigrationResponse>)
        }
        "roll_back" => mutation(
            "Roll back a resize in all groups of the stream, or return a plan (200) if `dryRun` is true",
            schema::<RollbackRequest>,
            202,
            schema::<MigrationResponse>,
        )
        .or(200, Content::Json(schema::<MigrationResponse>)),
        "ordering" => {
            read("List the shards that a group is waiting for after a resize", schema::<OrderStatus>)
        }
        "give_up_order" => mutation(
            "Give up key order for one resize of a waiting group",
            schema::<GiveUpOrderRequest>,
            200,
            schema::<GiveUpOrderResponse>,
        ),
        "settings" => read("Get a group's timing, pauses and running seek", schema::<ControlsResponse>),
        "change_settings" => {
            control("Change a group's lease and rebalance timeout", schema::<SettingsRequest>)
        }
        "pause" => control("Pause a group or some of its shards", schema::<PauseRequest>),
        "resume" => control("Resume a group or some of its shards", schema::<ResumeRequest>),
        "seek" => {
            control("Start a seek (202), or count its effect if `dryRun` is true", schema::<SeekRequest>)
                .or(202, Content::Json(schema::<ControlsResponse>))
        }
        "cancel_seek" => control("Cancel the running seek", schema::<CancelSeekRequest>),
        "group" | "group_summary" => read("Get a group summary", schema::<GroupResponse>),
        "create_group" => mutation(
            "Create a group, and its stream if it does not exist, or return a plan (200) if `dryRun` is true",
            schema::<CreateGroupRequest>,
            201,
            schema::<GroupResponse>,
        )
        .or(200, Content::Json(schema::<GroupResponse>)),
        "delete_group" => mutation(
            "Delete a group and return its last state; messages are kept",
            schema::<DeleteGroupRequest>,
            200,
            schema::<GroupResponse>,
        ),
        "stream_routing" => routing("Get a stream's shard routing for producers and its cache TTL"),
        "producer_routing" => {
            routing("Get the stream's routing through a group, which may have been deleted")
        }
        "heartbeat" => {
            mutation("Send a member heartbeat", schema::<HeartbeatRequest>, 200, schema::<HeartbeatResponse>)
        }
        "will" => OperationDoc {
            request: Some(schema::<WillRequest>),
            ..text_response(
                "Leave a will, which frees a member's shards when its process ends",
                &["text/plain"],
            )
        },
        "evict_member" => mutation(
            "Evict a member: fence it now, and set shard holds until its lease ends",
            schema::<EvictRequest>,
            200,
            schema::<EvictResponse>,
        ),
        "health" => read("Get the health of this instance", schema::<Health>),
        "session" => read("Get the current user and roles", schema::<SessionResponse>),
        "compatibility" => read("Get supported versions and limits", schema::<Compatibility>),
        "audit" => read("List audit entries, newest first", schema::<AuditResponse>),
        "groups" => read("List groups", schema::<GroupList>),
        "members" => read("List a group's members, including recently terminated ones", schema::<Members>),
        "assignments" => read(
            "Get target and current shard assignments, with the reason for each difference",
            schema::<Assignments>,
        ),
        "migrations" => read("List a group's migrations, oldest first", schema::<MigrationsResponse>),
        "lag" => read("List groups by message flow and lag, worst first", schema::<LagList>),
        "group_lag" => read("Get the latest lag sample of each shard, and its problems", schema::<GroupLag>),
        "lag_history" => read("Get a group's lag and rates of the last 15 minutes", schema::<LagHistory>),
        "erase" => mutation(
            "Run one step of erasing the messages of a key or a prefix, or of its plan if `dryRun` is true",
            schema::<EraseRequest>,
            200,
            schema::<EraseResponse>,
        ),
        "repair_shards" => mutation(
            "Recreate missing shard keys and Redis consumer groups, or return a plan if `dryRun` is true",
            schema::<RepairRequest>,
            200,
            schema::<RepairResponse>,
        ),
        "offsets" => read("Get the length and consumer offsets of each shard", schema::<OffsetsResponse>),
        "messages" => read("List the messages of a shard", schema::<MessagesResponse>),
        SEARCH => read(
            "Search for a key's messages and their states in the group, or list the newest messages",
            schema::<SearchResponse>,
        ),
        "history" => read("List a group's history, newest first", schema::<HistoryResponse>),
        "actor" => read("Get the status of the group's actor on this instance", schema::<ActorStatus>),
        _ => return None,
    })
}

const PATH_PARAMETERS: &[(&str, &str)] = &[
    ("p", "Stream prefix, percent-encoded."),
    ("g", "Consumer group, percent-encoded."),
    ("m", "Member ID, percent-encoded."),
    ("id", "Migration ID."),
    ("i", "Shard index."),
    ("asset", "File name."),
];

/// Returns the description and schema of a query parameter.
fn in_query(route: &RouteSpec, name: &str) -> (&'static str, Value) {
    let text = json!({"type": "string"});
    match name {
        "limit" if route.name == "groups" => (
            "Page size. Without it, the whole list is returned.",
            json!({"type": "integer", "minimum": 1, "maximum": query::MAX_LIMIT}),
        ),
        "top" => (
            "Read only this many groups, those that most need attention, and add up the others in `omitted`. \
             Excludes `stream`, `limit` and `after`.",
            json!({"type": "integer", "minimum": 1, "maximum": query::MAX_LIMIT}),
        ),
        "prefer" => ("With `top`, select the groups whose `stream/group` contains this text first.", text),
        "key" if route.name == "dead_letters" => ("Return only dead letters with this key.", text),
        "id" if route.name == "dead_letters" => {
            ("Return only this dead letter. Excludes `after`.", message_id())
        }
        "error" => ("Return only dead letters whose error, or its pattern, contains this text.", text),
        "exactError" => ("Return only dead letters that are counted under this `error` in `errors`.", text),
        "after" => ("Continue a list. Pass `next` of the previous page.", text),
        "limit" => (
            "Page size.",
            json!({"type": "integer", "minimum": 1, "maximum": query::MAX_LIMIT, "default": query::DEFAULT_LIMIT}),
        ),
        "before" => ("Return only older entries. Pass `next` of the previous page.", message_id()),
        "id" => ("Return only this message. Excludes the other parameters.", message_id()),
        "list" => (
            "Whose requests to return. Unauthenticated callers count as applications.",
            json!({"type": "string", "enum": ["operators", "applications"], "default": "operators"}),
        ),
        "order" => {
            ("Oldest or newest first.", json!({"type": "string", "enum": ["asc", "desc"], "default": "asc"}))
        }
        "from" | "to" => (
            "Range bound: an age such as `5m`, an ISO 8601 time with its offset, a message ID, `(` plus an ID \
             for an exclusive bound, or milliseconds.",
            text,
        ),
        "withPlan" => ("Has no effect. Version 0.11 sends it.", json!({"type": "boolean"})),
        "dryRuns" => ("Whether to return dry runs too.", json!({"type": "boolean", "default": true})),
        "key" if route.name == "pending" => ("Return the status of this key instead of the list.", text),
        "key" => ("The `rsc-key` to search for. Without a key, the newest messages are returned.", text),
        "keyBase64" => ("Like `key`, in standard base64 with padding, for a key that is not UTF-8.", text),
        "states" => (
            "Whether to report what became of each message in the group.",
            json!({"type": "boolean", "default": true}),
        ),
        "cursor" => ("Continue a search. Pass `next` or `follow`, and the same key, range and states.", text),
        "stream" => ("Filter by stream prefix.", text),
        _ => ("", text),
    }
}

/// Turns the `allOf` of each type with flattened fields into one object, which lists all of its fields.
fn merge_flattened(schemas: &Schemas) -> Schemas {
    let mut merged = schemas.clone();
    for schema in merged.values_mut() {
        let Some(parts) = schema.get("allOf").and_then(Value::as_array) else { continue };
        let mut properties = serde_json::Map::new();
        let mut required = Vec::new();
        for part in parts {
            let name = part["$ref"].as_str().and_then(|path| path.rsplit('/').next());
            let part = name.and_then(|name| schemas.get(name)).unwrap_or(part);
            properties.extend(part["properties"].as_object().cloned().unwrap_or_default());
            required.extend(part["required"].as_array().cloned().unwrap_or_default());
        }
        let description = schema["description"].as_str().unwrap_or_default();
        *schema = json!({"type": "object", "description": description, "properties": properties, "required": required});
    }
    merged
}

/// Describes each tuple in `schema` as an array of a fixed length too, as client generators require.
///
/// They refuse `"items": false`, and some ignore `prefixItems`. All tuples of the API have one item type.
fn describe_tuples_as_arrays(schema: &mut Value, named: &Schemas) {
    if let Some(items) = schema.get("prefixItems").and_then(Value::as_array) {
        let items: Vec<Value> = items.iter().map(|item| reference_to(item, named)).collect();
        schema["minItems"] = items.len().into();
        schema["maxItems"] = items.len().into();
        schema["items"] = items.first().cloned().unwrap_or_default();
        schema["prefixItems"] = items.into();
    }
    match schema {
        Value::Object(fields) => fields.values_mut().for_each(|part| describe_tuples_as_arrays(part, named)),
        Value::Array(parts) => parts.iter_mut().for_each(|part| describe_tuples_as_arrays(part, named)),
        _ => {}
    }
}

/// Returns a reference to the named schema that equals `schema`, or else `schema` itself.
fn reference_to(schema: &Value, named: &Schemas) -> Value {
    match named.iter().find(|(_, candidate)| *candidate == schema) {
        Some((name, _)) => json!({"$ref": format!("#/components/schemas/{name}")}),
        None => schema.clone(),
    }
}

pub(super) fn build(routes: &[RouteSpec]) -> Value {
    let mut schemas = Schemas::new();
    let error = schema::<ErrorBody>(&mut schemas);
    let mut paths: BTreeMap<String, serde_json::Map<String, Value>> = BTreeMap::new();
    for route in routes {
        // HEAD is implied by GET.
        for method in route.methods.iter().filter(|method| **method != Method::HEAD) {
            let Some(doc) = operation_doc(route.operation_id(method)) else { continue };
            let entry = operation_object(route, method, &doc, &error, &mut schemas);
            paths.entry(route.path.clone()).or_default().insert(method.as_str().to_ascii_lowercase(), entry);
        }
    }
    let mut components = merge_flattened(&schemas);
    components.values_mut().for_each(|schema| describe_tuples_as_arrays(schema, &schemas));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Redis Stream Coordinator",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Coordinates consumer groups over sharded Redis Streams. See docs/protocol.md for the rules.",
            "license": {"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")},
        },
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                "bearer": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"},
                "basic": {"type": "http", "scheme": "basic"},
            },
        },
    })
}

fn operation_object(
    route: &RouteSpec,
    method: &Method,
    doc: &OperationDoc,
    error: &Value,
    schemas: &mut Schemas,
) -> Value {
    let in_path = route.path.split(['{', '}']).skip(1).step_by(2);
    let in_path = in_path.map(|name| {
        let description = PATH_PARAMETERS
            .iter()
            .find(|(known, _)| *known == name)
            .map_or("", |(_, description)| description);
        let schema =
            if name == "i" { json!({"type": "integer", "minimum": 0}) } else { json!({"type": "string"}) };
        json!({"name": name, "in": "path", "required": true, "description": description, "schema": schema})
    });
    let in_query = route.query.unwrap_or_default().iter().map(|name| {
        let (description, schema) = in_query(route, name);
        json!({"name": name, "in": "query", "required": false, "description": description, "schema": schema})
    });
    let in_header = doc.headers.iter().map(|header| {
        json!({"name": header.name, "in": "header", "required": false, "description": header.description, "schema": (header.schema)()})
    });
    let parameters: Vec<_> = in_path.chain(in_query).chain(in_header).collect();
    let error_response =
        json!({"description": "Error; see errorCode", "content": {"application/json": {"schema": error}}});
    let mut object = json!({
        "operationId": route.operation_id(method),
        "summary": doc.summary,
        "tags": [tag(route)],
        "parameters": parameters,
        "responses": {"default": error_response},
        "x-roles": route.roles(method),
    });
    for (status, content) in &doc.responses {
        let mut response = json!({"description": "Success"});
        match content {
            Content::Json(schema) => {
                response["content"] = json!({"application/json": {"schema": schema(schemas)}});
            }
            Content::Text(media_types) => {
                let text = json!({"schema": {"type": "string"}});
                response["content"] = media_types.iter().map(|name| (*name, text.clone())).collect();
            }
            Content::Empty => response["description"] = "Not modified".into(),
        }
        object["responses"][status.to_string()] = response;
    }
    if let Some(request) = doc.request {
        object["requestBody"] =
            json!({"required": true, "content": {"application/json": {"schema": request(schemas)}}});
    }
    object["security"] = match route.access {
        Access::Public if route.name == LOGOUT => json!([{"bearer": []}]),
        Access::Public => json!([]),
        // Authentication depends on the configuration.
        Access::Scrape | Access::Member | Access::Routing => json!([{}, {"bearer": []}, {"basic": []}]),
        Access::Data | Access::Erase | Access::Messages => json!([{"bearer": []}, {"basic": []}]),
    };
    object
}

fn tag(route: &RouteSpec) -> &'static str {
    match route.path.strip_prefix("/coord/v1/") {
        None => "process",
        Some(rest) if rest.starts_with("auth/") => "authentication",
        Some(rest) if rest.starts_with("monitoring/") => "monitoring",
        Some(_) if matches!(route.access, Access::Member | Access::Routing) => "clients",
        Some(_) => "administration",
    }
}
