//! A model of what Redis does for each request of the consumer's core. Every request is atomic.

use std::rc::Rc;

use rsc_consumer_core::{
    Answer, Entry, KeyPages, OwnerCheck, OwnerStep, PendingEntry, ReadCheck, RecordUpdate, Reply, Request,
    RequestError, RequestErrorKind, SizeLimit, StoredAttempts, WaitEnd,
};
use rsc_protocol::envelope;
use rsc_protocol::key_list::KeyPage;
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::pending::ShardReport;
use rsc_protocol::retained::{ExpiredRecord, Record, RetainedKeys};

use super::fences::entry_id;
use super::streams::{ConsumerGroup, Pending, Streams};
use crate::common::clock::to_millis;

/// The sender of a request.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) shard: u32,
    pub(crate) group: usize,
    /// The consumer name, without a suffix.
    pub(crate) name: Rc<str>,
    /// The time at which Redis runs the request.
    pub(crate) now: i64,
    /// See [`Parameters::drops_dangling`](super::plan::Parameters::drops_dangling).
    pub(crate) drops_dangling: bool,
}

/// The value of a fence's `owner:` field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    name: String,
    count: u64,
}

impl Streams {
    pub(crate) fn answer(&mut self, client: &Client, request: &Request) -> Answer {
        let Client { shard, group, .. } = *client;
        Ok(match request {
            Request::AsOwner(check, step) => self.as_owner(client, check, step)?,
            &Request::Read { count, limit, known_up_to } => {
                self.read_and_check(client, count, limit, known_up_to)?
            }
            Request::ReadCursor => {
                let stream = self.keys.get(&shard).ok_or_else(|| rejection("ERR no such key"))?;
                Reply::Cursor(stream.groups.get(&group).map(|cursor| entry_id(cursor.delivered)))
            }
            Request::ListPending { after, last, min_idle, count } => {
                let is_listed = |row: &PendingEntry| {
                    *after < row.id && row.id <= *last && row.idle >= to_millis(*min_idle)
                };
                Reply::Pending(self.pending_rows(client)?.filter(is_listed).take(*count).collect())
            }
            Request::CountPending => Reply::PendingCount(self.pending_rows(client)?.count()),
            Request::LookUpPending(ids) if ids.is_empty() => Reply::Pending(Vec::new()),
            Request::LookUpPending(ids) => {
                Reply::Pending(self.pending_rows(client)?.filter(|row| ids.contains(&row.id)).collect())
            }
            Request::Claim(messages) => {
                let claimed = self.claim(client, messages)?;
                Reply::Entries(claimed.into_iter().map(|id| self.entry(id)).collect())
            }
            Request::ReadKeys { ids, .. } => {
                Reply::Keys(ids.iter().map(|id| self.without_payload(shard, id.milliseconds)).collect())
            }
            Request::StoreAttempts(messages) => self.claim(client, messages).map(|_| Reply::Done)?,
            Request::FindDeleted(ids) => {
                Reply::Ids(ids.iter().copied().filter(|id| !self.exists(shard, id.milliseconds)).collect())
            }
            Request::AcknowledgeDeleted(ids) if client.drops_dangling => self.acknowledge(client, ids),
            Request::ReadEpoch => Reply::Epoch(
                self.keys.get(&shard).and_then(|stream| stream.fence.layout).map(|layout| layout.epoch),
            ),
            Request::ReadRequests { ended } => self.read_requests(client, ended)?,
            Request::ReadDeadLetterMemory => Reply::UsedMemory(0),
            Request::ReadKeyList => Reply::KeyList(
                self.group(shard, group).map(|cursor| KeyPages::clone(&cursor.key_list)).unwrap_or_default(),
            ),
            Request::AddDeadLetters { letters, .. } => {
                self.dead_letters
                    .extend(letters.iter().map(|letter| (group, letter.entry.position.milliseconds)));
                Reply::Done
            }
            Request::UpdateRecord(update) => self.update_record(client, update)?,
            Request::AwaitMessage { .. } => Reply::WaitEnded(WaitEnd::Unwatched),
            Request::AcknowledgeDeleted(_) | Request::CheckPermissions | Request::CheckReplicas(_) => {
                Reply::Done
            }
        })
    }

    pub(crate) fn entry(&self, id: u64) -> Entry {
        let key = self.partition_keys.get(&id).map(|key| (envelope::KEY.into(), key.clone()));
        let epoch =
            self.stamps.get(&id).map(|epoch| (envelope::EPOCH.into(), epoch.to_string().into_bytes()));
        Entry::new(entry_id(id), &Vec::from_iter(key.into_iter().chain(epoch)))
    }

    /// Returns what `read_keys.lua` finds of a message.
    fn without_payload(&self, shard: u32, id: u64) -> Option<Entry> {
        let key = self.partition_keys.get(&id).filter(|_| self.exists(shard, id))?;
        let epoch = self.stamps.get(&id).map(u64::to_string).unwrap_or_default();
        Some(Entry::without_payload(entry_id(id), key.clone(), epoch.into_bytes(), key.len()))
    }

    fn require_group(&self, client: &Client) -> Result<&ConsumerGroup, RequestError> {
        self.group(client.shard, client.group)
            .ok_or_else(|| rejection("NOGROUP No such key or consumer group"))
    }

    fn pending_rows(&self, client: &Client) -> Result<impl Iterator<Item = PendingEntry>, RequestError> {
        Ok(self.require_group(client)?.pending.iter().map(|(id, pending)| PendingEntry {
            id: entry_id(*id),
            consumer: pending.consumer.to_string(),
            idle: client.now - pending.delivered_at,
            count: pending.count,
        }))
    }

    fn read_and_check(
        &mut self,
        client: &Client,
        count: usize,
        limit: Option<SizeLimit>,
        known_up_to: EntryId,
    ) -> Answer {
        let SizeLimit { bytes: max_bytes, step } = limit.unwrap_or(SizeLimit { bytes: 0, step: count });
        let mut entries: Vec<Entry> = Vec::new();
        let has_unread = loop {
            let wanted = step.min(count - entries.len());
            let ids = self.read(client.shard, client.group, &client.name, wanted, client.now);
            entries.extend(ids.iter().map(|id| self.entry(*id)));
            // The model has no payloads, so it counts what a message needs in the consumer's memory.
            let bytes: usize = entries.iter().map(|entry| entry.size).sum();
            if ids.len() < wanted || entries.len() == count || bytes >= max_bytes {
                break ids.len() == wanted;
            }
        };
        let mut pending = self.require_group(client)?.pending.keys().map(|id| entry_id(*id));
        let check = ReadCheck {
            first_pending: pending.find(|id| *id > known_up_to),
            owner: self.owner_field(client),
        };
        Ok(Reply::Read { has_unread, entries, check: Ok(check) })
    }

    /// Runs `read_requests.lua`.
    fn read_requests(&mut self, client: &Client, ended: &[KeyRequest]) -> Answer {
        let stored = self.keys.get(&client.shard).and_then(|stream| stream.requests.get(&client.group));
        let Some(mut requests) = stored.filter(|requests| !requests.is_empty()).cloned() else {
            return Ok(Reply::Requests(Vec::new()));
        };
        let pending = &self.require_group(client)?.pending;
        requests.retain(|request| match request {
            KeyRequest::Skip { id, .. } => pending.contains_key(&id.milliseconds),
            KeyRequest::Retry { .. } | KeyRequest::SkipBacklog(_) => !ended.contains(request),
        });
        self.keys.entry(client.shard).or_default().requests.insert(client.group, requests.clone());
        Ok(Reply::Requests(requests))
    }

    /// Runs `XCLAIM`, and returns the messages that are pending and exist.
    fn claim(
        &mut self,
        client: &Client,
        messages: &[(EntryId, StoredAttempts)],
    ) -> Result<Vec<u64>, RequestError> {
        let mut claimed = Vec::new();
        for (id, stored) in messages {
            let id = id.milliseconds;
            let is_pending = self.require_group(client)?.pending.contains_key(&id);
            if !self.exists(client.shard, id) {
                if client.drops_dangling {
                    self.ack(client.shard, client.group, id);
                }
            } else if is_pending && let Some(cursor) = self.group_mut(client.shard, client.group) {
                let consumer = stored.consumer_name(&client.name).into();
                let delivered_at = client.now - stored.idle_ms.cast_signed();
                cursor.pending.insert(id, Pending { consumer, count: stored.count, delivered_at });
                claimed.push(id);
            }
        }
        Ok(claimed)
    }

    fn acknowledge(&mut self, client: &Client, ids: &[EntryId]) -> Reply {
        ids.iter().for_each(|id| self.ack(client.shard, client.group, id.milliseconds));
        Reply::Done
    }

    fn owner(&self, client: &Client) -> Option<&Owner> {
        self.keys.get(&client.shard)?.owners.get(&client.group)
    }

    pub(crate) fn owner_field(&self, client: &Client) -> Vec<u8> {
        self.owner(client)
            .map(|owner| format!("{}:{}", owner.name, owner.count).into_bytes())
            .unwrap_or_default()
    }

    /// Runs `owner.lua` and its step.
    fn as_owner(&mut self, client: &Client, check: &OwnerCheck, step: &OwnerStep) -> Answer {
        let own_count = self.owner(client).filter(|owner| owner.name == check.name).map(|owner| owner.count);
        if own_count.is_none_or(|count| count < check.confirmed_count) {
            let value = self.owner_field(client);
            if value != check.expected {
                return Ok(Reply::OtherOwner(value));
            }
            self.require_group(client)?;
        }
        let reply = match step {
            OwnerStep::TakeOver => Reply::Records(self.poll_records(client.shard, client.group, &[])),
            OwnerStep::Acknowledge(ids) => self.acknowledge(client, ids),
            OwnerStep::StoreReport { report, pages } => self.store_report(client, report, pages),
            OwnerStep::StoreRecord { record_id, record } => {
                let records = &mut self.records_mut(client)?.0;
                let ended = records.remove(record_id).map(|stored| stored.ended).unwrap_or_default();
                records.insert(record_id.clone(), Record { ended, ..record.clone() });
                Reply::Done
            }
            OwnerStep::PollRecords(expired) => {
                self.require_group(client)?;
                let mut records = self.poll_records(client.shard, client.group, expired);
                records.0.values_mut().for_each(|record| record.keys.clear());
                Reply::Records(records)
            }
        };
        let owner = Owner { name: check.name.clone(), count: check.new_count.max(own_count.unwrap_or(0)) };
        self.keys.entry(client.shard).and_modify(|stream| drop(stream.owners.insert(client.group, owner)));
        Ok(reply)
    }

    /// Runs `store_report.lua`.
    fn store_report(&mut self, client: &Client, report: &str, pages: &[(u8, String)]) -> Reply {
        let Some(cursor) = self.group_mut(client.shard, client.group) else { return Reply::Done };
        cursor.report = ShardReport::decode(report.as_bytes()).map(Rc::new);
        for (number, json) in pages {
            let key_list = Rc::make_mut(&mut cursor.key_list);
            if json.is_empty() {
                key_list.remove(number);
            } else {
                key_list.insert(*number, KeyPage::decode(json.as_bytes()));
            }
        }
        Reply::Done
    }

    fn records_mut(&mut self, client: &Client) -> Result<&mut RetainedKeys, RequestError> {
        self.require_group(client)?;
        Ok(self.keys.entry(client.shard).or_default().retained.entry(client.group).or_default())
    }

    /// Runs `update_record.lua`.
    fn update_record(&mut self, client: &Client, update: &RecordUpdate) -> Answer {
        let Some(mut record) = self.records_mut(client)?.0.remove(&update.record_id) else {
            return Ok(Reply::RecordExisted(false));
        };
        for (_, result) in update.results.iter().filter(|(position, _)| !record.ended.contains(**position)) {
            self.acknowledge(client, &result.acknowledge);
            self.claim(client, &result.store_attempts)?;
        }
        if update.ended.count > record.ended.count {
            record.ended = update.ended.clone();
        }
        record.stamp.clone_from(&update.stamp);
        if !update.is_last {
            self.records_mut(client)?.0.insert(update.record_id.clone(), record);
        }
        Ok(Reply::RecordExisted(true))
    }

    /// Removes the expired records unless their stamps have changed, and returns the others.
    pub(crate) fn poll_records(
        &mut self,
        shard: u32,
        group: usize,
        expired: &[ExpiredRecord],
    ) -> RetainedKeys {
        let stored = self.keys.get_mut(&shard).and_then(|stream| stream.retained.get_mut(&group));
        let Some(records) = stored else { return RetainedKeys::default() };
        for ExpiredRecord { record_id, stamp } in expired {
            if records.0.get(record_id).is_some_and(|record| record.stamp == *stamp) {
                records.0.remove(record_id);
            }
        }
        records.clone()
    }
}

fn rejection(message: &str) -> RequestError {
    let code = message.split(' ').next().unwrap_or_default();
    RequestError::new(RequestErrorKind::Rejected(code.to_owned()), message)
}
