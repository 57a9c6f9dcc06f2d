//! Answers the questions of the parents' test helpers, from a single Redis that belongs to the test.

use std::time::Duration;

use rsc_client::consumer::Message;
use rsc_client::consumer::testing::{NotConsumed, wait_until_consumed};
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::monitoring::EntryId;
use serde::Deserialize;
use serde_json::{Value, json};

use super::frames::{Delivery, Failure};

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Deserialize)]
pub(super) struct Inspection {
    pub(super) id: u64,
    /// The server's URL.
    redis: String,
    stream: String,
    group: String,
    question: Question,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Question {
    /// Waits for up to this many milliseconds. The answer is `null`, or the text of the timeout.
    WaitUntilConsumed(u64),
    /// All dead letters of the group, oldest first.
    DeadLetters,
}

impl Inspection {
    pub(super) async fn run(self) -> Result<Value, Failure> {
        let Question::WaitUntilConsumed(timeout) = self.question else {
            return self.dead_letters().await.map_err(|error| Failure::new("RscError", error));
        };
        match wait_until_consumed(&self.redis, &self.stream, &self.group, Duration::from_millis(timeout))
            .await
        {
            Ok(()) => Ok(Value::Null),
            Err(NotConsumed::TimedOut(text)) => Ok(text.into()),
            Err(error @ (NotConsumed::UnknownStream(_) | NotConsumed::UnknownGroup { .. })) => {
                Err(Failure::new("RejectedError", error))
            }
            Err(error) => Err(Failure::new("RscError", error)),
        }
    }

    async fn dead_letters(self) -> redis::RedisResult<Value> {
        let Inspection { redis, stream, group, .. } = self;
        let mut connection = redis::Client::open(redis)?.get_multiplexed_async_connection().await?;
        let mut command = redis::cmd("XRANGE");
        command.arg(format!("{stream}:{group}:dlq")).arg("-").arg("+");
        let entries: Vec<(String, Fields)> = command.query_async(&mut connection).await?;
        let messages = entries.iter().filter_map(|(_, fields)| original_message(&stream, fields));
        Ok(messages.map(|message| json!(Delivery::new(&message))).collect())
    }
}

fn original_message(stream: &str, dead_letter: &Fields) -> Option<Message> {
    let (header, fields) = dead_letter::split(dead_letter);
    let text = |name| envelope::field(header, name).map(String::from_utf8_lossy);
    let id: EntryId = text(dead_letter::ID)?.parse().ok()?;
    let mut message = Message::builder()
        .stream(stream)
        .shard(text(dead_letter::STREAM)?.rsplit_once(':')?.1.parse().ok()?)
        .entry_id(id.milliseconds, id.sequence)
        .delivery_count(text(dead_letter::DELIVERIES)?.parse().ok()?)
        .last_error(text(dead_letter::ERROR)?)
        .fencing_token(None);
    for (name, value) in fields {
        message = message.field(name, value);
    }
    if let Some(key) = envelope::field(header, dead_letter::FIELD_KEY) {
        message = message.key(key);
    }
    Some(message.build())
}
