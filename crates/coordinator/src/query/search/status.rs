//! Decides what became of a key's messages in a group.

use std::collections::BTreeMap;

use rsc_group_core::ScanRequest;
use rsc_protocol::keys::{dead_letter_key, shard_key};
use rsc_protocol::monitoring::{EntryId, Message};
use rsc_protocol::pending::{KeyReport, MAX_REPORTED_KEYS, shorten_error, shorten_key};
use rsc_protocol::search::{KeyMessage, MessageState};
use rsc_protocol::{GroupKey, envelope};
use rsc_store::{KeyFilter, KeyView, MessageRange, StoreError, StreamMessage};

use super::Search;
use super::cursor::{Note, Notes, Position};
use crate::query::streams::to_api_message;
use crate::stream::dead_letter::{Parsed, split};

/// A dead letter that names its message.
pub(super) struct DeadLetter {
    pub(super) origin: Position,
    /// The message as it was in its shard.
    pub(super) message: Message,
    attempts: Option<u64>,
    error: Option<String>,
}

impl DeadLetter {
    /// Returns `None` if the entry belongs to another group, or does not name its message.
    pub(super) fn parse(group: &GroupKey, entry: &StreamMessage) -> Option<Self> {
        let parsed = Parsed::of(group, entry)?;
        let id = parsed.source_id?;
        let (header, _original) = split(entry);
        let mut message = Message { id, ..to_api_message(entry) };
        message.fields.drain(..header.len());
        Some(DeadLetter {
            origin: Position(id, parsed.shard?),
            message,
            attempts: parsed.attempts,
            error: parsed.error.map(|error| shorten_error(&error).to_owned()),
        })
    }

    /// Reads a dead letter of the key. Returns `None` if it has been redriven or purged.
    pub(super) async fn read(search: &Search<'_>, id: EntryId) -> Result<Option<Self>, StoreError> {
        let group = &search.group.key;
        let page = search.messages.preview_stream(&dead_letter_key(group), &MessageRange::only(id)).await?;
        let dead_letter = page.messages.first().and_then(|entry| DeadLetter::parse(group, entry));
        Ok(dead_letter.filter(|dead_letter| {
            // A shortened entry can lack the field.
            envelope::field(&dead_letter.message.fields, envelope::KEY)
                .is_none_or(|key| key == search.query.key.as_slice())
        }))
    }
}

/// Marks each row as unread, pending or acknowledged. Only the shards in `scope` are asked.
pub(super) async fn add_deliveries(
    search: &Search<'_>,
    scope: &BTreeMap<u32, EntryId>,
    rows: &mut [KeyMessage],
) -> Result<(), StoreError> {
    let mut by_shard: BTreeMap<u32, Vec<&mut KeyMessage>> = BTreeMap::new();
    for row in rows {
        row.status.state = Some(MessageState::Acknowledged);
        if scope.contains_key(&row.shard_index) {
            by_shard.entry(row.shard_index).or_default().push(row);
        }
    }
    for (shard, rows) in by_shard {
        add_deliveries_in(search, shard, rows).await?;
    }
    Ok(())
}

async fn add_deliveries_in(
    search: &Search<'_>,
    shard: u32,
    rows: Vec<&mut KeyMessage>,
) -> Result<(), StoreError> {
    let Search { messages, group, .. } = *search;
    let KeyView { mut report, rows: listed, .. } =
        messages.key_view(&group.key, shard, &search.query.key).await?;
    if let Some(report) = &mut report {
        report.add_listed(listed);
    }
    let owner = group.owners().get(&shard).copied();
    let is_current = report
        .as_ref()
        .zip(owner)
        .is_some_and(|(report, owner)| report.is_from(owner, group.instance_id_of(owner)));
    let reported: &[KeyReport] = report.as_ref().map_or(&[], |report| &report.keys);

    let ids: Vec<EntryId> = rows.iter().map(|row| row.message.id).collect();
    let mut candidates = reported_of_key(search, shard, reported, &ids).await?;
    candidates.extend(&ids);
    let pending = messages.pending(&group.key, shard, &candidates).await?;
    // A message that is neither pending before nor acknowledged now was unread at that time.
    let acknowledged = messages.scan(&group.key, shard, &ScanRequest::Acknowledged(ids)).await?.acknowledged;
    // A client that has never reported may not keep the order of a key.
    let first_pending = pending.entries.keys().next().copied().filter(|_| report.is_some());

    for row in rows {
        let id = row.message.id;
        let status = &mut row.status;
        let Some(&deliveries) = pending.entries.get(&id) else {
            if !acknowledged.contains(&id) && !status.is_deleted {
                status.state = Some(MessageState::Unread);
            }
            continue;
        };
        status.state = Some(MessageState::Pending);
        status.is_skipped = pending.skips.contains(&id);
        // A former owner's report still has the last error.
        let own_report = reported.iter().find(|row| row.id == id);
        status.last_error = own_report.and_then(|row| row.last_error.clone());
        status.blocked_by = first_pending.filter(|first| *first < id && own_report.is_none());
        status.key_state = own_report.filter(|_| is_current).map(|row| row.state);
        status.attempts = Some(match own_report {
            Some(row) if is_current => row.attempts,
            // Redis counts the read of a message that has not reached a handler.
            _ if status.blocked_by.is_some() && deliveries <= 1 => 0,
            _ => deliveries,
        });
    }
    Ok(())
}

/// Returns the reported messages of the key that are older than `page`, and may therefore block it.
async fn reported_of_key(
    search: &Search<'_>,
    shard: u32,
    reported: &[KeyReport],
    page: &[EntryId],
) -> Result<Vec<EntryId>, StoreError> {
    let key = search.query.key.as_slice();
    let oldest = page.iter().min();
    let older = reported.iter().filter(|row| Some(&row.id) < oldest);
    let (with_key, without_key): (Vec<_>, Vec<_>) = older.partition(|row| row.key.is_some());
    let short_key = Some(shorten_key(key));
    let mut ids: Vec<EntryId> =
        with_key.iter().filter(|row| row.key == short_key).map(|row| row.id).collect();
    let stream_key = shard_key(search.group.key.stream_prefix(), shard);
    for row in without_key.iter().filter(|row| row.queue_length > 1).take(MAX_REPORTED_KEYS) {
        let matches = search
            .messages
            .search(&stream_key, &KeyFilter::exact(key), &MessageRange::only(row.id), 1)
            .await?;
        ids.extend(matches.messages.first().map(|message| message.id));
    }
    Ok(ids)
}

/// Adds each row's dead letter or redriven copy, which makes an acknowledged message dead-lettered.
pub(super) async fn add_dead_letters(
    search: &Search<'_>,
    notes: &Notes,
    rows: &mut [KeyMessage],
) -> Result<(), StoreError> {
    for row in rows {
        let Some(note) = notes.get(row.location().into()) else { continue };
        let status = &mut row.status;
        let is_finished = status.state == Some(MessageState::Acknowledged);
        if is_finished {
            status.state = Some(MessageState::DeadLettered);
        }
        match note {
            Note::RedrivenAs(copy) => status.redriven_as = Some(copy.into()),
            Note::DeadLetter(id) => {
                let Some(dead_letter) = DeadLetter::read(search, id).await? else { continue };
                status.dead_letter_id = Some(id);
                if is_finished {
                    status.attempts = dead_letter.attempts;
                    status.last_error = dead_letter.error;
                }
            }
        }
    }
    Ok(())
}
