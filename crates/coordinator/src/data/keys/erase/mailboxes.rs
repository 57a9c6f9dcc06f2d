//! Removes the erased keys and their errors from a shard's mailboxes.
//!
//! An owner would do that by itself within seconds, but a shard without one keeps its last report.

use std::collections::BTreeSet;

use rsc_actors::error::{CoordinatorError, Result};
use rsc_protocol::key_list::KeyPage;
use rsc_protocol::key_requests::{KeyRequest, REQUESTS_FIELD, parse_requests};
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::pending::{KeyState, REPORT_FIELD, ShardReport};
use rsc_protocol::tenants::TenantReport;
use rsc_protocol::{ErrorCode, GroupKey};
use rsc_store::{MailboxEdit, MailboxField};

use super::matching::{Selector, needs_key_field};
use super::{Source, Step};
use crate::data::keys::requests::BATCH_SIZE;
use crate::data::stream::failed;

/// An owner writes about once per second, so a second attempt rarely meets another change.
const MAX_ATTEMPTS: usize = 5;

/// A field of a mailbox.
enum Content {
    Report(Box<ShardReport>),
    Page(KeyPage),
    Requests(Vec<KeyRequest>),
}

impl Step {
    /// Cleans the mailbox of each group on the shard. A dry run only counts those that it would change.
    pub(super) async fn clean_mailboxes(&self, shard: u32) -> Result<()> {
        // An incomplete erasure needs its discards, or the remaining messages would start one by one. Its repeat
        // needs the rows of the running calls.
        if !self.progress.lock().result.holders.is_empty() {
            return Ok(());
        }
        let on_shard = &self.shards[&shard].groups;
        for group in &self.groups {
            if on_shard.iter().any(|reader| reader.consumer_group == group.consumer_group())
                && self.clean_mailbox(group, shard).await?
            {
                let mut progress = self.progress.lock();
                progress.result.reports = progress.result.reports.saturating_add(1);
            }
        }
        Ok(())
    }

    /// Returns whether a report named a selected key.
    async fn clean_mailbox(&self, group: &GroupKey, shard: u32) -> Result<bool> {
        let store = self.data.storage.messages()?;
        let failed = failed("clean a mailbox", &self.prefix);
        let selector = &self.coverage.selector;
        let last_id = self.coverage.last_id(&Source::Shard(shard));
        for _ in 0..MAX_ATTEMPTS {
            let fields = store.mailbox(group, shard).await.map_err(&failed)?;
            let contents: Vec<(MailboxField, Content)> = fields.into_iter().filter_map(decode).collect();
            let mut named = BTreeSet::new();
            let mut finished = BTreeSet::new();
            for (id, key) in contents.iter().flat_map(|(_, content)| content.rows()) {
                if key.is_some_and(|key| selector.matches_reported(key)) {
                    named.insert(id);
                }
                // Where the row does not tell whose error it has, that of any finished message goes.
                if named.contains(&id) || key.is_none() || !selector.uses_routing_key() {
                    finished.insert(id);
                }
            }
            if self.dry_run {
                let mut contents = contents.into_iter().map(|(_, content)| content);
                let has_mention = |content: Content| content.without(selector, &named, last_id).is_some();
                return Ok(contents.any(has_mention));
            }
            for batch in Vec::from_iter(finished.clone()).chunks(BATCH_SIZE) {
                let pending = store.pending(group, shard, batch).await.map_err(&failed)?.entries;
                finished.retain(|id| !pending.contains_key(id));
            }
            // The search has left no message with this `rsc-key` pending. A cut key may be another one.
            let rows = contents.iter().flat_map(|(_, content)| content.rows());
            let mut overlooked = rows.filter(|(id, _)| Some(*id) <= last_id && !finished.contains(id));
            if selector.uses_routing_key()
                && overlooked.any(|(_, key)| key.is_some_and(|key| selector.matches(key.as_ref())))
            {
                return Err(needs_key_field());
            }
            let mut edits = Vec::new();
            for (field, content) in contents {
                if let Some(value) = content.without(selector, &finished, last_id) {
                    edits.push(MailboxEdit { field, value });
                }
            }
            if edits.is_empty() || store.edit_mailbox(group, shard, &edits).await.map_err(&failed)? {
                return Ok(!named.is_disjoint(&finished));
            }
        }
        let message = format!("the mailbox of group {group} in shard {shard} keeps changing");
        Err(CoordinatorError::new(ErrorCode::MutexUnavailable, message))
    }
}

/// Returns `None` for an invalid report, which nothing shows.
fn decode(field: MailboxField) -> Option<(MailboxField, Content)> {
    let content = match field.name.as_str() {
        REPORT_FIELD => Content::Report(Box::new(ShardReport::decode(&field.value)?)),
        REQUESTS_FIELD => Content::Requests(parse_requests(&String::from_utf8_lossy(&field.value))),
        _ => Content::Page(KeyPage::decode(&field.value)),
    };
    Some((field, content))
}

impl Content {
    /// Returns the message and the key of each row.
    fn rows(&self) -> Vec<(EntryId, Option<&FieldText>)> {
        match self {
            Content::Report(report) => report.keys.iter().map(|row| (row.id, row.key.as_ref())).collect(),
            Content::Page(page) => page.keys.iter().map(|row| (row.id, row.key.as_ref())).collect(),
            Content::Requests(_) => Vec::new(),
        }
    }

    /// Returns the field's new value, or `None` if nothing has to go.
    ///
    /// It lacks the rows of the `finished` messages, and the selected keys' requests up to `last_id`.
    fn without(
        self,
        selector: &Selector,
        finished: &BTreeSet<EntryId>,
        last_id: Option<EntryId>,
    ) -> Option<String> {
        match self {
            Content::Report(mut report) => {
                let removed: Vec<_> = report.keys.extract_if(.., |row| finished.contains(&row.id)).collect();
                let blocked = removed.iter().filter(|row| row.state != KeyState::Busy).count();
                report.blocked_keys = report.blocked_keys.saturating_sub(blocked as u64);
                let tenants = report.tenants.take_if(|tenants| names_selected_tenant(tenants, selector));
                (!removed.is_empty() || tenants.is_some()).then(|| report.encode())
            }
            Content::Page(mut page) => {
                let removed = page.keys.extract_if(.., |row| finished.contains(&row.id)).count();
                (removed > 0).then(|| page.encode())
            }
            Content::Requests(mut requests) => {
                let is_covered = |request: &mut KeyRequest| {
                    matches!(request, KeyRequest::SkipBacklog(backlog)
                        if selector.uses_routing_key()
                            && selector.matches(&backlog.key)
                            && Some(backlog.last_id) <= last_id)
                };
                let removed = requests.extract_if(.., is_covered).count();
                let texts: Vec<String> = requests.iter().map(KeyRequest::to_string).collect();
                (removed > 0).then(|| texts.join(" "))
            }
        }
    }
}

fn names_selected_tenant(tenants: &TenantReport, selector: &Selector) -> bool {
    tenants.largest.as_ref().is_some_and(|name| {
        let start_of_keys = [name.as_ref(), tenants.separator.as_bytes()].concat();
        selector.matches_reported(name) || selector.matches(&start_of_keys)
    })
}
