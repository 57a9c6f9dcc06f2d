//! The worker of the Rust client, which is this test program in another process. It can also make a mistake.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use rsc_client::consumer::{BoxError, Consumer, Declined, Message, Order, Permanent};
use rsc_client::group::{Group, SkipOptions};
use rsc_client::producer::{self, Producer, ProducerBuilder, Published};
use rsc_client::{ConnectionSettings, ErrorClass, RequestError, StartError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::SetOnce;

use super::worker::base64;

const MISTAKE_VARIABLE: &str = "RSC_TEST_MISTAKE";

static CONSUMER: SetOnce<Consumer> = SetOnce::const_new();

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Mistake {
    IgnoresCancellation,
    OverlapsKeys,
    ChangesBytes,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Action {
    wait_ms: u64,
    gate: Option<PathBuf>,
    times: Option<u64>,
    closes: bool,
    outcome: Option<String>,
}

/// Logs the end of a call, also if its future is dropped.
struct Ending {
    call: u64,
    end: &'static str,
}

impl Drop for Ending {
    fn drop(&mut self) {
        println!("{}", json!({ "ended": { "call": self.call, "end": self.end } }));
    }
}

pub(super) fn command(mistake: Option<Mistake>) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["conformance::rust_worker::run", "--exact", "--ignored", "--nocapture", "--quiet"]);
    command.env(MISTAKE_VARIABLE, json!(mistake).to_string());
    command
}

fn mistake() -> Option<Mistake> {
    serde_json::from_str(&std::env::var(MISTAKE_VARIABLE).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "is the process that the scenarios start"]
async fn run() {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let mut concurrent = ConcurrentPublishes::default();
    for line in std::io::stdin().lines() {
        let command: Value = serde_json::from_str(&line.unwrap()).unwrap();
        let reply = match command["command"].as_str().unwrap() {
            "consume" => consume(&command).await.unwrap_or_else(|error| describe_error(&error)),
            "publish" => publish(&command).await.unwrap_or_else(|error| describe_error(&error)),
            "beginPublish" => concurrent.begin(&command).await,
            "awaitPublishes" => Value::from(join_all(concurrent.outcomes.drain(..)).await),
            _ => call_group(&command).await.unwrap_or_else(|error| describe_error(&error)),
        };
        println!("{}", json!({ "reply": reply }));
        if command["command"] == "consume" {
            return;
        }
    }
}

fn options(command: &Value) -> impl Iterator<Item = (&str, &Value)> {
    command["options"].as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn millis(value: &Value) -> Duration {
    Duration::from_millis(value.as_u64().unwrap())
}

fn bytes(value: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(text(value)).unwrap()
}

fn redis_settings(given: &Value) -> ConnectionSettings {
    let Some(options) = given.as_object() else { return text(given).into() };
    let mut settings = ConnectionSettings::new("");
    for (name, value) in options {
        match name.as_str() {
            "urls" => settings.urls = vec![text(value).into()],
            "username" => settings.username = Some(text(value).into()),
            "passwordFile" => settings.password_file = Some(text(value).into()),
            "database" => settings.database = value.as_i64(),
            "caFile" => settings.tls.ca_file = Some(text(value).into()),
            "serverName" => settings.tls.server_name = Some(text(value).into()),
            "tlsInsecure" => settings.tls.insecure = true,
            "nodeMappings" => settings.node_mappings = serde_json::from_value(value.clone()).unwrap(),
            "connectTimeout" => settings.connect_timeout = millis(value),
            _ => panic!("unknown option {name}"),
        }
    }
    settings
}

async fn consume(command: &Value) -> Result<Value, StartError> {
    let mut builder = Consumer::builder().stream("orders").group(command["group"].as_str().unwrap_or("g"));
    for (name, value) in options(command) {
        builder = match name {
            "concurrency" => builder.concurrency(value.as_u64().unwrap() as u32),
            "maxDeliveries" => builder.max_deliveries(value.as_u64().unwrap()),
            "handlerTimeout" => builder.handler_timeout(millis(value)),
            "retryDelay" => builder.retry_delay(millis(value)),
            "maxRetryDelay" => builder.max_retry_delay(millis(value)),
            "drainTimeout" => builder.drain_timeout(millis(value)),
            "handoffWait" => builder.handoff_wait(millis(value)),
            "keyField" => builder.key_field(text(value)),
            "tenantSeparator" => builder.tenant_separator(text(value)),
            "memberId" => builder.member_id(text(value)),
            "order" => builder.order(Order::Shard),
            "will" => builder.without_will(),
            _ => panic!("unknown option {name}"),
        };
    }
    let consumer = match command["batches"]["maxMessages"].as_u64() {
        None => builder.start(|message| handle(vec![message])).await?,
        Some(max) if command["batches"]["perKey"] == true => {
            builder.start_batched_per_key(max as usize, handle).await?
        }
        Some(max) => builder.start_batched(max as usize, handle).await?,
    };
    CONSUMER.set(consumer.clone()).unwrap();
    let report = consumer.run_until_signal().await.unwrap();
    Ok(json!({ "drained": report.drained, "abandoned": report.abandoned }))
}

async fn handle(messages: Vec<Message>) -> Result<(), BoxError> {
    match mistake() {
        Some(Mistake::IgnoresCancellation) => tokio::spawn(work(messages)).await?,
        Some(Mistake::OverlapsKeys) => {
            tokio::spawn(work(messages));
            Ok(())
        }
        Some(Mistake::ChangesBytes) | None => work(messages).await,
    }
}

async fn work(messages: Vec<Message>) -> Result<(), BoxError> {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let mut ending = Ending { call: CALLS.fetch_add(1, Ordering::Relaxed), end: "cancelled" };
    let described = Value::from_iter(messages.iter().map(describe));
    println!("{}", json!({ "started": { "call": ending.call, "messages": described } }));
    let result = follow_actions(&messages).await;
    ending.end = if result.is_ok() { "returned" } else { "threw" };
    result
}

async fn follow_actions(messages: &[Message]) -> Result<(), BoxError> {
    for message in messages {
        let action: Action = message.json("action").unwrap_or_default();
        let is_due = || {
            action.times.is_none_or(|times| message.delivery_count() <= times)
                && !action.gate.as_ref().is_some_and(|gate| gate.exists())
        };
        let deadline = Instant::now() + Duration::from_millis(action.wait_ms);
        while is_due() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        if action.closes {
            CONSUMER.wait().await.stop().await;
        }
        match action.outcome.as_deref().filter(|_| is_due()) {
            Some("permanent") => return Err(std::io::Error::other(Permanent::new("no account")).into()),
            Some("declined") => return Err(Declined::after(Duration::from_millis(300)).into()),
            Some(_) => return Err("out of stock".into()),
            None => {}
        }
    }
    Ok(())
}

fn describe(message: &Message) -> Value {
    let encode = |bytes: &[u8]| match mistake() {
        Some(Mistake::ChangesBytes) => base64(String::from_utf8_lossy(bytes).as_bytes()),
        _ => base64(bytes),
    };
    let fields = message.fields().map(|(name, value)| (String::from_utf8_lossy(name), encode(value)));
    json!({
        "id": message.id(),
        "entryId": message.entry_id(),
        "key": encode(message.key().unwrap_or_default()),
        "data": message.parse::<Value>().unwrap(),
        "fields": BTreeMap::from_iter(fields),
        "deliveryCount": message.delivery_count(),
        "lastError": message.last_error(),
        "traceparent": message.traceparent(),
    })
}

/// The calls of one producer that the worker has made without waiting for them.
#[derive(Default)]
struct ConcurrentPublishes {
    producer: Option<Producer>,
    outcomes: Vec<BoxFuture<'static, Value>>,
}

impl ConcurrentPublishes {
    async fn begin(&mut self, command: &Value) -> Value {
        let producer = match &self.producer {
            Some(started) => started.clone(),
            None => self.producer.insert(producer_builder(command).start().await.unwrap()).clone(),
        };
        let padding = vec![0; command["padding"].as_u64().unwrap() as usize];
        let message = producer::Message::new(bytes(&command["key"])).data(&command["data"]).unwrap();
        let outcome = async move {
            match &producer.publish_batch(vec![message.field("padding", padding)]).await[0] {
                Ok(_) => Value::Null,
                Err(error) => json!({ "class": error.class(), "isRetryable": error.is_retryable() }),
            }
        };
        let outcome = outcome.shared();
        // The first poll makes the call.
        let _ = outcome.clone().now_or_never();
        self.outcomes.push(outcome.boxed());
        json!({})
    }
}

fn producer_builder(command: &Value) -> ProducerBuilder {
    let mut builder = Producer::builder().stream(command["stream"].as_str().unwrap_or("orders"));
    for (name, value) in options(command) {
        builder = match name {
            "coordinator" => builder.coordinator(text(value)),
            "coordinatorCaFile" => builder.coordinator_ca_file(text(value)),
            "redis" => builder.redis(redis_settings(value)),
            "publishTimeout" => builder.publish_timeout(millis(value)),
            "commandTimeout" => builder.command_timeout(millis(value)),
            "maxMessageSize" => builder.max_message_size(value.as_u64().unwrap() as usize),
            _ => panic!("unknown option {name}"),
        };
    }
    builder
}

async fn publish(command: &Value) -> Result<Value, StartError> {
    let convert = |given: &Value| {
        let mut message = producer::Message::new(bytes(&given["key"])).data(&given["data"]).unwrap();
        for (name, value) in given["fields"].as_object().unwrap() {
            message = message.field(name, bytes(value));
        }
        match command["traceparent"].as_str() {
            Some(traceparent) => message.trace_context(traceparent, None),
            None => message,
        }
    };
    let messages = command["messages"].as_array().unwrap().iter().map(convert).collect();
    let results = producer_builder(command).start().await?.publish_batch(messages).await;
    Ok(match &results[..] {
        [Ok(Published { shard, stream_key, id, entry_id })] => {
            json!([{ "shard": shard, "streamKey": stream_key, "id": id, "entryId": entry_id }])
        }
        [Err(error)] => json!({ "class": error.class(), "isRetryable": error.is_retryable() }),
        _ => {
            let classes = results.iter().map(|result| result.as_ref().err().map(ErrorClass::class));
            json!({ "results": Value::from_iter(classes) })
        }
    })
}

async fn call_group(command: &Value) -> Result<Value, RequestError> {
    let mut builder = Group::builder().stream("orders").group(command["group"].as_str().unwrap_or("g"));
    for (name, value) in options(command) {
        builder =
            if name == "timeout" { builder.timeout(millis(value)) } else { builder.coordinator(text(value)) };
    }
    let group = builder.build().unwrap();
    let key = bytes(&command["key"]);
    Ok(match text(&command["command"]) {
        "status" => {
            let status = group.key_status(key).await?;
            json!({
                "state": status.state,
                "waiting": status.waiting,
                "attempts": status.attempts,
                "hasNextAttempt": status.next_attempt_at.is_some(),
            })
        }
        "retry" => group.retry(key).await?.count.into(),
        "skip" => {
            let options =
                SkipOptions { backlog: true, cancel: command["cancel"] == true, ..SkipOptions::default() };
            group.skip(key, options).await?.count.into()
        }
        "deadLetters" => group.dead_letters(key, 100).await?.iter().map(describe).collect(),
        _ => group.redrive(key).await?.into(),
    })
}

fn describe_error(error: &(impl ErrorClass + ToString)) -> Value {
    println!("{}", json!({ "error": error.to_string() }));
    json!({ "class": error.class(), "isRetryable": false })
}
