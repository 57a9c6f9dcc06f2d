//! Builds the Redis commands for one shard of a group.

use std::collections::BTreeMap;

use ::redis::{Arg, Cmd};
use rsc_consumer_core::{
    DeadLetter, FIELD_OVERHEAD, OwnerCheck, OwnerStep, RecordResult, RecordUpdate, SizeLimit, StoredAttempts,
};
use rsc_protocol::GroupKey;
use rsc_protocol::envelope::{self, dead_letter};
use rsc_protocol::key_list::page_field;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::keys::{dead_letter_key, fence_key, mailbox_key, shard_key};
use rsc_protocol::lag::ENTRIES_READ_LUA;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::ordering::OWNER_FIELD_PREFIX;
use rsc_protocol::pending::{CUT_MARK, REPORT_FIELD};
use serde_json::json;

use super::scripts::{self, Script};
use crate::consumer::entries;

/// The maximum number of characters of an error that a dead letter stores.
const MAX_ERROR_LENGTH: usize = 1_024;
/// The most IDs in one command of a script, because Lua cannot unpack more than about 8,000 values.
const MAX_IDS_PER_COMMAND: usize = 512;
/// The room that a command starts with. Each retry sends several, which would otherwise grow step by step.
const TYPICAL_ARGUMENTS: usize = 16;
const TYPICAL_COMMAND_BYTES: usize = 256;

/// The names that a consumer's commands for one shard have.
#[derive(Clone, Debug)]
pub struct Commands {
    pub(crate) group: GroupKey,
    /// The shard's stream key.
    pub(crate) shard: String,
    pub(crate) fence: String,
    pub(super) mailbox: String,
    consumer_name: String,
    uses_xackdel: bool,
}

impl Commands {
    #[must_use]
    pub fn new(group: &GroupKey, shard: u32, consumer_name: &str, uses_xackdel: bool) -> Self {
        Commands {
            group: group.clone(),
            shard: shard_key(group.stream_prefix(), shard),
            fence: fence_key(group.stream_prefix(), shard),
            mailbox: mailbox_key(group.stream_prefix(), shard, group.consumer_group()),
            consumer_name: consumer_name.to_owned(),
            uses_xackdel,
        }
    }

    /// Starts a command of the form `NAME key group`.
    pub(crate) fn on_group(&self, name: &str) -> Cmd {
        let mut command = Cmd::with_capacity(TYPICAL_ARGUMENTS, TYPICAL_COMMAND_BYTES);
        command.arg(name).arg(&self.shard).arg(self.group.consumer_group());
        command
    }

    /// Builds an `XREADGROUP` that does not block.
    pub(crate) fn read(&self, count: usize, after: &str) -> Cmd {
        let mut command = ::redis::cmd("XREADGROUP");
        command.arg("GROUP").arg(self.group.consumer_group()).arg(&self.consumer_name);
        command.arg("COUNT").arg(count).arg("STREAMS").arg(&self.shard).arg(after);
        command
    }

    /// Builds a read of new messages that ends early at `limit`.
    pub(super) fn read_limited(&self, count: usize, limit: SizeLimit) -> Cmd {
        let mut command = ::redis::cmd("EVAL");
        command.arg(&*scripts::READ_LIMITED).arg(1).arg(&self.shard).arg(self.group.consumer_group());
        command.arg(&self.consumer_name).arg(count).arg(limit.step).arg(limit.bytes);
        command
    }

    /// Builds a script that returns 1 if the group's counters survive a restart and a failover.
    pub(crate) fn keeps_entries_read(&self) -> Cmd {
        let mut command = ::redis::cmd("EVAL");
        command
            .arg([ENTRIES_READ_LUA, "return keeps_entries_read and 1 or 0"].concat())
            .arg(1)
            .arg(&self.shard);
        command
    }

    pub(super) fn first_pending_after(&self, after: EntryId) -> Cmd {
        let mut command = self.on_group("XPENDING");
        command.arg(entries::range_after(after)).arg("+").arg(1);
        command
    }

    pub(super) fn pending(&self, id: EntryId) -> Cmd {
        let mut command = self.on_group("XPENDING");
        command.arg(id).arg(id).arg(1);
        command
    }

    pub(super) fn message(&self, id: EntryId) -> Cmd {
        let mut command = ::redis::cmd("XRANGE");
        command.arg(&self.shard).arg(id).arg(id);
        command
    }

    pub(super) fn read_keys(&self, ids: &[EntryId], key_field: Option<&str>) -> Cmd {
        let mut command = ::redis::cmd("EVAL");
        command.arg(&*scripts::READ_KEYS).arg(1).arg(&self.shard).arg(self.group.consumer_group());
        command.arg(key_field.unwrap_or_default()).arg(FIELD_OVERHEAD).arg(ids);
        command
    }

    /// Builds the acknowledgement that the consumer's `ack_mode` asks for.
    pub(crate) fn acknowledge(&self, ids: &[EntryId]) -> Cmd {
        let mut command = self.on_group(if self.uses_xackdel { "XACKDEL" } else { "XACK" });
        if self.uses_xackdel {
            command.arg("ACKED").arg("IDS").arg(ids.len());
        }
        command.arg(ids);
        command
    }

    /// Builds one `XCLAIM` for each distinct value.
    ///
    /// The count is set rather than incremented, so repeating a command cannot inflate it.
    pub(crate) fn claim(&self, messages: &[(EntryId, StoredAttempts)]) -> Vec<Cmd> {
        let mut by_value: BTreeMap<StoredAttempts, Vec<EntryId>> = BTreeMap::new();
        for (id, stored) in messages {
            by_value.entry(*stored).or_default().push(*id);
        }
        let claim = |(stored, ids): (StoredAttempts, Vec<EntryId>)| {
            let mut claim = self.on_group("XCLAIM");
            claim.arg(stored.consumer_name(&self.consumer_name)).arg(0).arg(ids);
            claim
                .arg("IDLE")
                .arg(stored.idle_ms)
                .arg("RETRYCOUNT")
                .arg(stored.count.min(i64::MAX.unsigned_abs()));
            claim
        };
        by_value.into_iter().map(claim).collect()
    }

    /// Like [`Self::claim`], without returning the messages.
    pub(super) fn store_attempts(&self, messages: &[(EntryId, StoredAttempts)]) -> Vec<Cmd> {
        let mut claims = self.claim(messages);
        for claim in &mut claims {
            claim.arg("JUSTID");
        }
        claims
    }

    pub(super) fn fence_field(&self, field: &str) -> Cmd {
        let mut command = ::redis::cmd("HGET");
        command.arg(&self.fence).arg(field);
        command
    }

    pub(super) fn owner(&self) -> Cmd {
        self.fence_field(&self.field(OWNER_FIELD_PREFIX))
    }

    pub(super) fn read_requests(&self, ended: &[KeyRequest]) -> Cmd {
        let mut command = self.script(&scripts::READ_REQUESTS, &[&self.mailbox]);
        for request in ended {
            command.arg(request.to_string());
        }
        command
    }

    pub(super) fn read_key_list(&self) -> Cmd {
        let mut command = ::redis::cmd("EVAL");
        command.arg(&*scripts::READ_KEY_LIST).arg(1).arg(&self.mailbox);
        command
    }

    pub(super) fn as_owner(&self, check: &OwnerCheck, step: &OwnerStep) -> Cmd {
        let mut command = match step {
            OwnerStep::TakeOver => self.script(&scripts::TAKE_OVER, &[&self.fence]),
            OwnerStep::Acknowledge(_) => self.script(&scripts::ACKNOWLEDGE, &[&self.fence]),
            OwnerStep::StoreReport { .. } => {
                self.script(&scripts::STORE_REPORT, &[&self.fence, &self.mailbox])
            }
            OwnerStep::StoreRecord { .. } => self.script(&scripts::STORE_RECORD, &[&self.fence]),
            OwnerStep::PollRecords(_) => self.script(&scripts::POLL_RECORDS, &[&self.fence]),
        };
        command.arg(self.field(OWNER_FIELD_PREFIX)).arg(&check.expected);
        command.arg(&check.name).arg(check.confirmed_count).arg(check.new_count);
        match step {
            OwnerStep::TakeOver => {}
            OwnerStep::Acknowledge(ids) => append(&mut command, &self.acknowledge(ids)),
            OwnerStep::StoreReport { report, pages } => {
                command.arg(REPORT_FIELD).arg(report);
                for (number, json) in pages {
                    command.arg(page_field(*number)).arg(json);
                }
            }
            OwnerStep::StoreRecord { record_id, record } => {
                command.arg(record_id).arg(json!(record).to_string()).arg(json!(record.keys).to_string());
            }
            OwnerStep::PollRecords(expired) => {
                for record in expired {
                    command.arg(&record.record_id).arg(&record.stamp);
                }
            }
        }
        command
    }

    pub(super) fn update_record(&self, update: &RecordUpdate) -> Cmd {
        let encode =
            |(position, result)| json!({ "position": position, "commands": self.result_as_words(result) });
        let changes = json!({
            "stamp": update.stamp,
            "results": update.results.iter().map(encode).collect::<Vec<_>>(),
            "ended": update.ended,
            "isLast": update.is_last,
        });
        let mut command = self.script(&scripts::UPDATE_RECORD, &[&self.fence]);
        command.arg(&update.record_id).arg(changes.to_string());
        command
    }

    /// Returns the commands with which the shard's owner would have stored `result`.
    fn result_as_words(&self, result: &RecordResult) -> Vec<Vec<String>> {
        let acks = result.acknowledge.chunks(MAX_IDS_PER_COMMAND).map(|ids| self.acknowledge(ids));
        let claims =
            result.store_attempts.chunks(MAX_IDS_PER_COMMAND).flat_map(|chunk| self.store_attempts(chunk));
        let words = |command: Cmd| {
            arguments(&command).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
        };
        acks.chain(claims).map(words).collect()
    }

    pub(super) fn check_dead_letter(&self, id: EntryId) -> Cmd {
        let mut command = self.script(&scripts::CHECK_DEAD_LETTER, &[&self.fence]);
        command.arg(id);
        command
    }

    pub(super) fn add_dead_letters(&self, letters: &[DeadLetter], is_forced: bool) -> Cmd {
        let key = dead_letter_key(&self.group);
        // Unlike a script, this takes any number of fields.
        if let ([letter], false) = (letters, is_forced) {
            let mut command = ::redis::cmd("XADD");
            command.arg(key).arg("*");
            append(&mut command, &self.dead_letter_fields(letter));
            return command;
        }
        let mut script = ::redis::cmd("EVAL");
        script.arg(&*scripts::ADD_DEAD_LETTERS).arg(1).arg(key).arg(u8::from(is_forced));
        for letter in letters {
            let fields = self.dead_letter_fields(letter);
            script.arg(arguments(&fields).count());
            append(&mut script, &fields);
        }
        script
    }

    /// Returns the names and values of a dead letter as the arguments of an empty command.
    fn dead_letter_fields(&self, letter: &DeadLetter) -> Cmd {
        let entry = &letter.entry;
        let mut error: String = letter.error.chars().take(MAX_ERROR_LENGTH).collect();
        if error.len() < letter.error.len() {
            error.pop();
            error.push_str(CUT_MARK);
        }
        let mut fields = Cmd::new();
        fields.arg(dead_letter::STREAM).arg(&self.shard).arg(dead_letter::ID).arg(entry.id());
        fields.arg(dead_letter::DELIVERIES).arg(letter.deliveries);
        fields.arg(dead_letter::GROUP).arg(self.group.consumer_group()).arg(dead_letter::ERROR).arg(error);
        if let Some(key) = entry.key_field_value() {
            fields.arg(dead_letter::FIELD_KEY).arg(key);
        }
        let envelope = entry.envelope().filter(|(name, _)| envelope::is_kept_in_dead_letter(name));
        for (name, value) in envelope.chain(entry.fields()) {
            fields.arg(name).arg(value);
        }
        fields
    }

    pub(super) fn remove_consumer(&self, name: &str) -> Cmd {
        let mut command = ::redis::cmd("EVAL");
        command
            .arg(&*scripts::REMOVE_CONSUMER)
            .arg(1)
            .arg(&self.shard)
            .arg(self.group.consumer_group())
            .arg(name);
        command
    }

    /// Starts a script whose keys are the shard and `hashes`, and whose first argument is the group.
    fn script(&self, script: &Script, hashes: &[&str]) -> Cmd {
        let mut command = ::redis::cmd("EVAL");
        command.arg(&**script).arg(1 + hashes.len()).arg(&self.shard).arg(hashes);
        command.arg(self.group.consumer_group());
        command
    }

    /// Returns the group's field of the fence that has this prefix.
    fn field(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.group.consumer_group())
    }
}

fn arguments(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().filter_map(|argument| match argument {
        Arg::Simple(bytes) => Some(bytes),
        _ => None,
    })
}

/// Passes `command` to `script` as further arguments.
fn append(script: &mut Cmd, command: &Cmd) {
    for argument in arguments(command) {
        script.arg(argument);
    }
}
