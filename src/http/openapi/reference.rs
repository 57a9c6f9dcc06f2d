//! Renders the OpenAPI document as a self-contained HTML page without scripts.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest;
use serde_json::Value;

const STYLE: &str = "body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem;color:#1a1a1a;background:#fff}\
code{font:14px ui-monospace,monospace;background:#f2f2f2;padding:.1em .3em;border-radius:3px;overflow-wrap:anywhere}\
h2{margin-top:2.5rem;border-bottom:1px solid #ccc}h3{margin-bottom:.2rem}\
table{border-collapse:collapse;width:100%}td,th{text-align:left;vertical-align:top;padding:.2rem .6rem .2rem 0;border-bottom:1px solid #eee}\
@media(prefers-color-scheme:dark){body{color:#e6e6e6;background:#161616}code{background:#2a2a2a}a{color:#8ab4ff}td,th{border-color:#333}}";

/// Returns a Content Security Policy that allows only the page's inline style.
pub(super) fn content_security_policy() -> String {
    let hash = STANDARD.encode(digest::digest(&digest::SHA256, STYLE.as_bytes()));
    format!(
        "default-src 'none'; style-src 'sha256-{hash}'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
    )
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn text<'a>(value: &'a Value, name: &str) -> &'a str {
    value[name].as_str().unwrap_or_default()
}

pub(super) fn render(document: &Value) -> String {
    let mut operations: Vec<(&str, &str, &str, &Value)> = Vec::new();
    for (path, methods) in document["paths"].as_object().into_iter().flatten() {
        for (method, operation) in methods.as_object().into_iter().flatten() {
            operations.push((operation["tags"][0].as_str().unwrap_or_default(), path, method, operation));
        }
    }
    operations.sort_by_key(|(tag, path, method, _)| (*tag, *path, *method));
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>{title}</title><style>{STYLE}</style></head><body><h1>{title} {version}</h1>\
         <p>{about} OpenAPI document: <a href=\"/openapi.json\">/openapi.json</a>.</p>",
        title = escape_html(text(&document["info"], "title")),
        version = escape_html(text(&document["info"], "version")),
        about = escape_html(text(&document["info"], "description")),
    );
    let mut section = "";
    for (tag, path, method, operation) in operations {
        if tag != section {
            section = tag;
            append(&mut page, format_args!("<h2>{}</h2>", escape_html(tag)));
        }
        append_operation(&mut page, path, method, operation);
    }
    append(&mut page, format_args!("<h2>Types</h2>"));
    for (name, schema) in document["components"]["schemas"].as_object().into_iter().flatten() {
        append_type(&mut page, name, schema);
    }
    append(&mut page, format_args!("</body></html>"));
    page
}

fn append(page: &mut String, text: std::fmt::Arguments<'_>) {
    let _infallible = page.write_fmt(text);
}

fn append_operation(page: &mut String, path: &str, method: &str, operation: &Value) {
    let roles: Vec<_> =
        operation["x-roles"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let access =
        match (roles.is_empty(), operation["security"][0].as_object().is_some_and(serde_json::Map::is_empty))
        {
            (true, _) => "public".to_owned(),
            (false, true) => format!("{}, if authentication is enabled for this route", roles.join(", ")),
            (false, false) => roles.join(", "),
        };
    append(
        page,
        format_args!(
            "<h3 id=\"{id}\"><code>{method} {path}</code></h3><p>{summary}. <small>{id}; {access}</small></p>",
            id = escape_html(text(operation, "operationId")),
            method = method.to_uppercase(),
            path = escape_html(path),
            summary = escape_html(text(operation, "summary")),
        ),
    );
    let in_query: Vec<_> = operation["parameters"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|parameter| parameter["in"] != "path")
        .map(|parameter| {
            let name = escape_html(text(parameter, "name"));
            format!(
                "<li>{} <code>{name}</code>: {}</li>",
                text(parameter, "in"),
                escape_html(text(parameter, "description"))
            )
        })
        .collect();
    if !in_query.is_empty() {
        append(page, format_args!("<ul>{}</ul>", in_query.concat()));
    }
    let request = &operation["requestBody"]["content"]["application/json"]["schema"];
    if !request.is_null() {
        append(page, format_args!("<p>Request body: {}</p>", describe_type(request)));
    }
    for (status, response) in operation["responses"].as_object().into_iter().flatten() {
        let Some((media_type, content)) =
            response["content"].as_object().and_then(|content| content.iter().next())
        else {
            append(
                page,
                format_args!(
                    "<p><code>{}</code> {}</p>",
                    escape_html(status),
                    escape_html(text(response, "description"))
                ),
            );
            continue;
        };
        let content_type = if media_type == "application/json" {
            describe_type(&content["schema"])
        } else {
            escape_html(media_type)
        };
        append(page, format_args!("<p><code>{}</code> {content_type}</p>", escape_html(status)));
    }
}

fn append_type(page: &mut String, name: &str, schema: &Value) {
    append(
        page,
        format_args!(
            "<h3 id=\"type-{name}\"><code>{name}</code></h3><p>{}</p>",
            escape_html(text(schema, "description")),
            name = escape_html(name),
        ),
    );
    let Some(fields) = schema["properties"].as_object() else {
        append(page, format_args!("<p>{}</p>", describe_type(schema)));
        return;
    };
    append(page, format_args!("<table>"));
    for (field, schema) in fields {
        append(
            page,
            format_args!(
                "<tr><td><code>{}</code></td><td>{}</td><td>{}</td></tr>",
                escape_html(field),
                describe_type(schema),
                escape_html(text(schema, "description")),
            ),
        );
    }
    append(page, format_args!("</table>"));
}

/// Describes a schema's type in HTML, linking to named schemas.
fn describe_type(schema: &Value) -> String {
    if let Some(name) = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()) {
        let name = escape_html(name);
        return format!("<a href=\"#type-{name}\">{name}</a>");
    }
    if let Some(values) = schema["enum"].as_array() {
        let values: Vec<_> = values
            .iter()
            .map(|value| format!("<code>{}</code>", escape_html(value.as_str().unwrap_or_default())))
            .collect();
        return values.join(" ");
    }
    for choice in ["oneOf", "anyOf", "allOf"] {
        if let Some(choices) = schema[choice].as_array() {
            return choices.iter().map(describe_type).collect::<Vec<_>>().join(" or ");
        }
    }
    match &schema["type"] {
        Value::String(name) if name == "array" => format!("array of {}", describe_type(&schema["items"])),
        Value::String(name) => escape_html(name),
        Value::Array(names) => {
            let names: Vec<_> = names.iter().filter_map(Value::as_str).map(escape_html).collect();
            names.join(" or ")
        }
        _ => "any value".to_owned(),
    }
}
