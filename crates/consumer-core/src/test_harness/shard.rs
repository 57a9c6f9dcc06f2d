//! One shard and its consumer group, in a Redis that loses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use rsc_protocol::envelope;
use rsc_protocol::hash::key_hash;
use rsc_protocol::key_list::{KeyPage, ListedKey, page_of};
use rsc_protocol::key_requests::KeyRequest;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::RetainedKeys;

use super::Message;
use crate::*;

#[derive(Default)]
pub struct Shard {
    /// The key of each message. Those whose IDs are in the future have not been published yet.
    messages: BTreeMap<EntryId, usize>,
    pub last_delivered: EntryId,
    pub pending: BTreeMap<EntryId, Pending>,
    owner: String,
    /// The epoch of all messages.
    pub(crate) epoch: Option<u64>,
    /// The field that has the messages' keys, if it is not that of the envelope.
    pub(crate) key_field: Option<&'static str>,
    /// The keys that a former owner has retained.
    pub(crate) records: RetainedKeys,
    /// The JSON of the last report.
    pub report: String,
    pub key_list: KeyPages,
    pub requests: Vec<KeyRequest>,
    /// The numbers of these messages.
    pub acknowledged: BTreeSet<usize>,
    pub dead_letters: Vec<usize>,
    /// The messages that were looked up one by one.
    pub lookups: usize,
    /// The requests that have loaded pending messages.
    pub claims: usize,
    /// The most messages that a read has asked for without a limit on their size.
    pub(crate) largest_plain_read: usize,
}

pub struct Pending {
    pub consumer: String,
    pub count: u64,
    /// Its idle time, less the time at which it had that, in milliseconds.
    idle_at_zero: i64,
}

pub fn number_of(id: EntryId) -> usize {
    id.sequence as usize - 1
}

fn millis(time: Duration) -> i64 {
    time.as_millis() as i64
}

/// Returns the text of a key.
///
/// With the tenant separator `:`, the healthy keys belong to one tenant, and the others to another.
pub fn key_text(key: usize) -> String {
    format!("{}:{key}", key / super::FIRST_HEALTHY_KEY)
}

impl Shard {
    pub(super) fn append(&mut self, number: usize, message: &Message) {
        let id = EntryId { milliseconds: millis(message.published_at) as u64, sequence: number as u64 + 1 };
        self.messages.insert(id, message.key);
    }

    /// Returns the row of a key in the key list.
    pub fn listed(&self, key: usize) -> Option<&ListedKey> {
        let key = key_text(key);
        let page = self.key_list.get(&page_of(Some(key_hash(key.as_bytes()))))?;
        page.keys.iter().find(|row| row.is_key(key.as_bytes()))
    }

    /// Applies a request of the consumer `name`. Returns the reply and how long it waits, unless it never comes.
    pub(super) fn answer(
        &mut self,
        request: &Request,
        name: &str,
        now: Duration,
    ) -> Option<(Duration, Reply)> {
        let reply = match request {
            Request::AwaitMessage { after, .. } => {
                let published_at = Duration::from_millis(self.ids_after(*after).next()?.milliseconds);
                return Some((published_at.saturating_sub(now), Reply::WaitEnded(WaitEnd::Message)));
            }
            Request::AsOwner(check, step) => {
                // A report that was sent during an acknowledgement has an older count.
                if !matches!(step, OwnerStep::StoreReport { .. }) {
                    self.owner = format!("{}:{}", check.name, check.new_count);
                }
                self.take_owner_step(step)
            }
            Request::Read { count, limit, .. } => {
                if limit.is_none() {
                    self.largest_plain_read = self.largest_plain_read.max(*count);
                }
                self.read(*count, name, now)
            }
            Request::ReadCursor => Reply::Cursor(Some(self.last_delivered)),
            Request::ListPending { after, last, min_idle, count } => {
                let ids = self.pending.range((Bound::Excluded(after), Bound::Unbounded)).map(|(id, _)| id);
                let rows = ids.take_while(|id| *id <= last).filter_map(|id| self.row(*id, now));
                Reply::Pending(rows.filter(|row| row.idle >= millis(*min_idle)).take(*count).collect())
            }
            Request::CountPending => Reply::PendingCount(self.pending.len()),
            Request::LookUpPending(ids) => {
                self.lookups += ids.len();
                Reply::Pending(ids.iter().filter_map(|id| self.row(*id, now)).collect())
            }
            Request::Claim(messages) => {
                self.claims += 1;
                Reply::Entries(self.claim(messages, name, now).into_iter().map(|id| self.entry(id)).collect())
            }
            Request::StoreAttempts(messages) => {
                self.claim(messages, name, now);
                Reply::Done
            }
            Request::ReadKeys { ids, .. } => {
                let without_payload =
                    |id: &EntryId| Entry::without_payload(*id, self.key(*id), Vec::new(), 100);
                Reply::Keys(ids.iter().map(|id| Some(without_payload(id))).collect())
            }
            Request::FindDeleted(_) => Reply::Ids(Vec::new()),
            Request::ReadRequests { ended } => {
                self.requests.retain(|request| !ended.contains(request));
                Reply::Requests(self.requests.clone())
            }
            Request::ReadKeyList => Reply::KeyList(self.key_list.clone()),
            Request::AddDeadLetters { letters, .. } => {
                self.dead_letters.extend(letters.iter().map(|letter| number_of(letter.entry.position)));
                Reply::Done
            }
            _ => Reply::Done,
        };
        Some((Duration::ZERO, reply))
    }

    fn take_owner_step(&mut self, step: &OwnerStep) -> Reply {
        match step {
            OwnerStep::TakeOver | OwnerStep::PollRecords(_) => return Reply::Records(self.records.clone()),
            OwnerStep::Acknowledge(ids) => {
                for id in ids {
                    self.pending.remove(id);
                    self.acknowledged.insert(number_of(*id));
                }
            }
            OwnerStep::StoreReport { report, pages } => {
                self.report.clone_from(report);
                self.key_list
                    .extend(pages.iter().map(|(number, json)| (*number, KeyPage::decode(json.as_bytes()))));
                self.key_list.retain(|_, page| !page.keys.is_empty());
            }
            _ => panic!("retaining keys is not modelled"),
        }
        Reply::Done
    }

    fn ids_after(&self, after: EntryId) -> impl Iterator<Item = EntryId> {
        self.messages.range((Bound::Excluded(after), Bound::Unbounded)).map(|(id, _)| *id)
    }

    /// Returns the messages that have been published, and not delivered.
    pub fn unread(&self, now: Duration) -> impl Iterator<Item = EntryId> {
        self.ids_after(self.last_delivered).take_while(move |id| id.milliseconds as i64 <= millis(now))
    }

    fn read(&mut self, count: usize, name: &str, now: Duration) -> Reply {
        let ids: Vec<EntryId> = self.unread(now).take(count).collect();
        for id in &ids {
            self.last_delivered = *id;
            self.pending
                .insert(*id, Pending { consumer: name.to_owned(), count: 1, idle_at_zero: -millis(now) });
        }
        let check = ReadCheck { first_pending: None, owner: self.owner.clone().into_bytes() };
        let entries: Vec<_> = ids.into_iter().map(|id| self.entry(id)).collect();
        Reply::Read { has_unread: entries.len() == count, entries, check: Ok(check) }
    }

    /// Returns those of the messages that are pending.
    fn claim(&mut self, messages: &[(EntryId, StoredAttempts)], name: &str, now: Duration) -> Vec<EntryId> {
        let mut claimed = Vec::new();
        for (id, stored) in messages {
            let Some(pending) = self.pending.get_mut(id) else { continue };
            let idle_at_zero = stored.idle_ms as i64 - millis(now);
            *pending = Pending { consumer: stored.consumer_name(name), count: stored.count, idle_at_zero };
            claimed.push(*id);
        }
        claimed
    }

    fn row(&self, id: EntryId, now: Duration) -> Option<PendingEntry> {
        let Pending { consumer, count, idle_at_zero } = self.pending.get(&id)?;
        Some(PendingEntry { id, consumer: consumer.clone(), idle: idle_at_zero + millis(now), count: *count })
    }

    fn key(&self, id: EntryId) -> Vec<u8> {
        key_text(self.messages[&id]).into_bytes()
    }

    fn entry(&self, id: EntryId) -> Entry {
        let mut fields = vec![(self.key_field.unwrap_or(envelope::KEY).into(), self.key(id))];
        fields.extend(self.epoch.map(|epoch| (envelope::EPOCH.into(), epoch.to_string().into_bytes())));
        Entry::new(id, &fields)
    }
}
