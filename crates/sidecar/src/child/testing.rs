//! Answers the questions of the parents' test helpers, from a single Redis that belongs to the test.

use rsc_client::consumer::Message;
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::monitoring::EntryId;
use serde::Deserialize;
use serde_json::{Value, json};

use super::frames::Delivery;

/// One script, because a handler may publish to a shard that has already been checked.
const IS_CONSUMED: &str = r"
local function get(list, name)
  for i = 1, #list, 2 do if list[i] == name then return list[i + 1] end end
end
for _, key in ipairs(redis.call('KEYS', '*')) do
  if key:match('^(.*):%d+$') == ARGV[1] and redis.call('TYPE', key).ok == 'stream' then
    local consumed = '0-0'
    for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
      if get(group, 'name') == ARGV[2] then
        consumed = get(group, 'pending') == 0 and get(group, 'last-delivered-id')
      end
    end
    if consumed ~= get(redis.call('XINFO', 'STREAM', key), 'last-generated-id') then return 0 end
  end
end
return 1";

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
    /// Whether the group has acknowledged or dead-lettered every message.
    IsConsumed,
    /// All dead letters of the group, oldest first.
    DeadLetters,
}

impl Inspection {
    pub(super) async fn run(self) -> redis::RedisResult<Value> {
        let Inspection { redis, stream, group, question, .. } = self;
        let mut connection = redis::Client::open(redis)?.get_multiplexed_async_connection().await?;
        match question {
            Question::IsConsumed => {
                let mut command = redis::cmd("EVAL");
                command.arg(IS_CONSUMED).arg(0).arg(stream).arg(group);
                Ok(command.query_async::<bool>(&mut connection).await?.into())
            }
            Question::DeadLetters => {
                let mut command = redis::cmd("XRANGE");
                command.arg(format!("{stream}:{group}:dlq")).arg("-").arg("+");
                let entries: Vec<(String, Fields)> = command.query_async(&mut connection).await?;
                let messages = entries.iter().filter_map(|(_, fields)| original_message(&stream, fields));
                Ok(messages.map(|message| json!(Delivery::new(&message))).collect())
            }
        }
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
