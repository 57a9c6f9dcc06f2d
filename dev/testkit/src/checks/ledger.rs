//! Checks that every group reads every published message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rsc_protocol::GroupKey;

use crate::wait::{DEADLINE, wait_until};

/// A message's stream key and entry id.
pub type MessageRef = (String, String);

#[derive(Default)]
struct Messages {
    published: BTreeSet<MessageRef>,
    read: BTreeMap<String, BTreeSet<MessageRef>>,
}

/// Tracks published messages and the groups that have read them. Clones share state.
#[derive(Clone, Default)]
pub struct MessageLedger(Arc<Mutex<Messages>>);

impl MessageLedger {
    fn messages(&self) -> MutexGuard<'_, Messages> {
        self.0.lock()
    }

    /// Records a message that Redis accepted.
    pub fn record_published(&self, message: MessageRef) {
        self.messages().published.insert(message);
    }

    /// Returns the number of published messages.
    #[expect(clippy::len_without_is_empty, reason = "tests only compare counts")]
    pub fn len(&self) -> usize {
        self.messages().published.len()
    }

    pub(crate) fn record_read(&self, group: &GroupKey, message: MessageRef) {
        self.messages().read.entry(group.consumer_group().to_owned()).or_default().insert(message);
    }

    /// Returns whether `group` has read `message`.
    pub fn has_read(&self, group: &GroupKey, message: &MessageRef) -> bool {
        self.messages().read.get(group.consumer_group()).is_some_and(|read| read.contains(message))
    }

    /// Returns the published messages that `group` has not read.
    pub fn unread(&self, group: &GroupKey) -> Vec<MessageRef> {
        let messages = self.messages();
        let read = messages.read.get(group.consumer_group());
        let is_unread = |message: &&MessageRef| read.is_none_or(|read| !read.contains(*message));
        messages.published.iter().filter(is_unread).cloned().collect()
    }

    /// Waits until each group has read every published message.
    pub async fn expect_all_read(&self, groups: &[GroupKey]) {
        for group in groups {
            let mut polls = 0_u32;
            wait_until("every message is read", async || {
                polls += 1;
                let unread = self.unread(group);
                // Fail before `wait_until` times out, so that the failure lists the missing
                // messages.
                assert!(
                    unread.is_empty() || u128::from(polls) * 20 < DEADLINE.as_millis(),
                    "{} of {} messages were not read by {group}: {unread:?}",
                    unread.len(),
                    self.len()
                );
                unread.is_empty()
            })
            .await;
        }
    }
}
