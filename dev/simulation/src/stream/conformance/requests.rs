//! Gives the model and a real Redis the same random requests of a consumer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::{Cmd, Value};
use rsc_client::consumer::io::{Commands, Connection, execute, to_request_error};
use rsc_consumer_core::{
    Answer, DeadLetter, Entry, OwnerCheck, OwnerStep, RecordResult, RecordUpdate, Reply, Request,
    RequestError, RequestErrorKind, SizeLimit, StoredAttempts,
};
use rsc_protocol::GroupKey;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::keys::{dead_letter_key, fence_key};
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::{EndedKeys, ExpiredRecord, Record, RetainedKey};
use rsc_redis::{CommandError, ConnectionRole, ServerError, SettingNames};
use rsc_store::PendingMessages;

use super::{GROUPS, Pair};
use crate::stream::fences::entry_id;
use crate::stream::requests::Client;

/// Idle times are multiples of this, so that the time that the test takes does not matter.
const IDLE_UNIT_MS: u64 = 1_000_000;
const CONSUMERS: [&str; 2] = ["c", "d"];
const OWNERS: [&str; 2] = ["first", "second"];
const RECORDS: [&str; 3] = ["p", "q", "r"];
const STAMPS: [&str; 2] = ["s", "t"];
const KEYS_PER_RECORD: usize = 6;

/// Sends each command by itself.
pub(super) struct PlainConnection(pub(super) Mutex<redis::Connection>);

impl Connection for PlainConnection {
    async fn send(&self, _: ConnectionRole, _: &str, commands: &[Cmd]) -> Vec<Result<Value, CommandError>> {
        let rejection = |error: redis::RedisError| {
            let message = format!("{} {}", error.code().unwrap(), error.detail().unwrap_or_default());
            CommandError::Rejected(ServerError::parse(message, SettingNames::default()))
        };
        commands.iter().map(|command| command.query(&mut *self.0.lock()).map_err(rejection)).collect()
    }
}

impl Pair<'_> {
    /// Compares the answers to a random request, and then all that it may have changed.
    pub(super) async fn consumer_request(&mut self, group: usize) {
        let name = self.pick(&CONSUMERS).as_str().into();
        let client = Client { shard: 0, group, name, now: 0, drops_dangling: true };
        let request = self.random_request(&client);
        self.trace.push(format!("{client:?} sends {request:?}"));
        let (expected, real) = self.send(&client, &request).await;
        assert_eq!(real, expected, "{:#?}", self.trace);

        // A claim drops the entry of a deleted message only from Redis 7 on, so consumers do it themselves.
        if matches!(request, Request::Claim(_) | Request::StoreAttempts(_) | Request::UpdateRecord(_)) {
            let deleted = (0..=self.model.last_id).filter(|id| !self.model.exists(0, *id));
            self.send(&client, &Request::AcknowledgeDeleted(deleted.map(entry_id).collect())).await;
        }
        self.compare_state(&client).await;
    }

    /// Returns the answers of the model and of Redis.
    async fn send(&mut self, client: &Client, request: &Request) -> (String, String) {
        let commands = Commands::new(&self.group_key(client), 0, &client.name, false);
        (
            describe(self.model.answer(client, request)),
            describe(execute(self.connection, &commands, request).await.map_err(to_request_error)),
        )
    }

    fn group_key(&self, client: &Client) -> GroupKey {
        GroupKey::new(self.stream.as_str(), GROUPS[client.group]).unwrap()
    }

    async fn compare_state(&mut self, client: &Client) {
        let all = Request::ListPending {
            after: EntryId::MIN,
            last: EntryId::MAX,
            min_idle: Duration::ZERO,
            count: 1_000,
        };
        let (expected, real) = self.send(client, &all).await;
        assert_eq!(real, expected, "{:#?}", self.trace);

        let field = format!("owner:{}", GROUPS[client.group]);
        let owner: Option<Vec<u8>> = self.redis.query(&["HGET", &fence_key(&self.stream, 0), &field]);
        assert_eq!(owner.unwrap_or_default(), self.model.owner_field(client), "{:#?}", self.trace);

        let records = self.store.retained(&self.group_key(client), 0).await.unwrap();
        assert_eq!(records, self.model.poll_records(0, client.group, &[]), "{:#?}", self.trace);

        let dead_letters: usize = self.redis.query(&["XLEN", &dead_letter_key(&self.group_key(client))]);
        let expected = self.model.dead_letters.iter().filter(|(group, _)| *group == client.group);
        assert_eq!(dead_letters, expected.count(), "{:#?}", self.trace);
    }

    fn random_request(&mut self, client: &Client) -> Request {
        match self.rng.below(24) {
            0 | 1 => {
                let limit = SizeLimit { bytes: [1, 1 << 20][self.rng.below(2)], step: 1 + self.rng.below(2) };
                let limit = self.rng.chance(0.5).then_some(limit);
                Request::Read { count: 1 + self.rng.below(4), limit, known_up_to: self.random_id() }
            }
            2 => Request::ReadCursor,
            3 => Request::ListPending {
                after: entry_id(self.random_id().milliseconds / 2),
                last: self.random_id(),
                min_idle: Duration::from_millis(self.rng.below(3) as u64 * IDLE_UNIT_MS * 3 / 4),
                count: 1 + self.rng.below(4),
            },
            4 if self.rng.chance(0.3) => Request::CountPending,
            4 => Request::LookUpPending(self.random_ids()),
            5 | 6 => Request::Claim(self.random_attempts()),
            7 => Request::StoreAttempts(self.random_attempts()),
            8 => Request::FindDeleted(self.random_ids()),
            9 => Request::AcknowledgeDeleted(vec![self.random_id()]),
            10 => Request::ReadEpoch,
            11 if self.rng.chance(0.2) => Request::ReadKeyList,
            11 => {
                Request::ReadRequests { ended: vec![KeyRequest::Retry { id: self.random_id(), attempts: 1 }] }
            }
            12 => {
                let entry = Arc::new(self.model.entry(self.model.last_id));
                let letter = DeadLetter { entry, deliveries: 1, error: "failed".into() };
                Request::AddDeadLetters {
                    letters: vec![letter; 1 + self.rng.below(3)],
                    is_forced: self.rng.chance(0.5),
                    may_wait: false,
                }
            }
            13..=15 => Request::UpdateRecord(self.random_update()),
            16 | 17 => Request::ReadKeys { ids: self.random_ids(), key_field: None },
            _ => Request::AsOwner(self.random_check(client), self.random_step()),
        }
    }

    fn random_check(&mut self, client: &Client) -> OwnerCheck {
        let name = self.pick(&OWNERS);
        let expected =
            if self.rng.chance(0.6) { self.model.owner_field(client) } else { name.clone().into_bytes() };
        OwnerCheck {
            name,
            expected,
            confirmed_count: self.rng.below(4) as u64,
            new_count: self.rng.below(5) as u64,
        }
    }

    fn random_step(&mut self) -> OwnerStep {
        match self.rng.below(6) {
            0 => OwnerStep::TakeOver,
            1 => OwnerStep::Acknowledge(vec![self.random_id(), self.random_id()]),
            2 => OwnerStep::StoreReport { report: "{}".to_owned(), pages: Vec::new() },
            3 => OwnerStep::PollRecords(vec![ExpiredRecord {
                record_id: self.pick(&RECORDS),
                stamp: self.pick(&STAMPS),
            }]),
            _ => {
                let random_key = |_| RetainedKey { key_hash: u32::MAX, ids: vec![self.random_id()] };
                let record = Record {
                    keys: (0..KEYS_PER_RECORD).map(random_key).collect(),
                    member_id: "member".to_owned(),
                    instance_id: Some("instance".to_owned()),
                    lease_ms: 5_000,
                    stamp: self.pick(&STAMPS),
                    ended: EndedKeys::default(),
                };
                OwnerStep::StoreRecord { record_id: self.pick(&RECORDS), record }
            }
        }
    }

    fn random_update(&mut self) -> RecordUpdate {
        let result = RecordResult { acknowledge: self.random_ids(), store_attempts: self.random_attempts() };
        RecordUpdate {
            record_id: self.pick(&RECORDS),
            stamp: self.pick(&STAMPS),
            results: BTreeMap::from([(self.rng.below(KEYS_PER_RECORD), result)]),
            ended: (0..KEYS_PER_RECORD).filter(|_| self.rng.chance(0.5)).collect(),
            is_last: self.rng.chance(0.2),
        }
    }

    fn random_attempts(&mut self) -> Vec<(EntryId, StoredAttempts)> {
        let ids = self.random_ids();
        let with_attempts = |id| {
            let mut stored = StoredAttempts::READ;
            stored.count = self.rng.below(3) as u64;
            stored.idle_ms = self.rng.below(3) as u64 * IDLE_UNIT_MS;
            (id, stored)
        };
        ids.into_iter().map(with_attempts).collect()
    }

    /// Returns the ID of a message that may be deleted, or not yet added.
    fn random_id(&mut self) -> EntryId {
        entry_id(self.rng.between(0, self.model.last_id.cast_signed() + 2).cast_unsigned())
    }

    fn random_ids(&mut self) -> Vec<EntryId> {
        (1..=self.model.last_id + 1).filter(|_| self.rng.chance(0.3)).map(entry_id).collect()
    }

    fn pick(&mut self, choices: &[&str]) -> String {
        choices[self.rng.below(choices.len())].to_owned()
    }
}

/// Describes an answer, without the details that the core does not depend on.
fn describe(answer: Answer) -> String {
    let keys = |entries: &[Entry]| -> Vec<_> {
        entries.iter().map(|entry| (entry.position, entry.key().map(<[u8]>::to_vec))).collect()
    };
    match answer {
        Ok(Reply::Read { entries, has_unread, check }) => {
            format!("read {:?}, {has_unread} and {check:?}", keys(&entries))
        }
        Ok(Reply::Entries(mut entries)) => {
            entries.sort_by_key(|entry| entry.position);
            format!("claimed {:?}", keys(&entries))
        }
        Ok(Reply::Keys(entries)) => {
            let describe = |entry: &Entry| (entry.position, entry.key().map(<[u8]>::to_vec), entry.epoch());
            format!("keys {:?}", Vec::from_iter(entries.iter().map(|entry| entry.as_ref().map(describe))))
        }
        Ok(Reply::Pending(mut rows)) => {
            rows.iter_mut().for_each(|row| row.idle /= IDLE_UNIT_MS.cast_signed());
            format!("pending {rows:?}")
        }
        Ok(reply) => format!("{reply:?}"),
        Err(RequestError { kind: RequestErrorKind::Rejected(code), .. }) => format!("rejected with {code}"),
        Err(failure) => format!("{failure:?}"),
    }
}
