//! Notices that a new master lacks writes that had been confirmed (protocol: "In-sync replicas").
//!
//! Every failover drops some of the former master's last commands, such as lease renewals. Only those that
//! counted as confirmed are a loss.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::master_info::MasterInfo;

/// How long a master that has stopped replying is remembered.
const MEMORY: Duration = Duration::from_hours(1);

/// The highest confirmed offset of each master, by its replication ID, and when that master last replied.
#[derive(Debug, Default)]
pub(crate) struct ConfirmedOffsets(HashMap<String, (u64, Instant)>);

impl ConfirmedOffsets {
    /// Notes that `master` has confirmed its writes up to `offset`. Returns `true`, once, if it has left the
    /// history of its predecessor below that one's confirmed offset.
    pub(super) fn record(&mut self, master: &MasterInfo<'_>, offset: u64, now: Instant) -> bool {
        if let Some((confirmed, replied_at)) = self.0.get_mut(master.replication_id) {
            *confirmed = offset.max(*confirmed);
            *replied_at = now;
        } else {
            self.0.retain(|_, (_, replied_at)| now < *replied_at + MEMORY);
            self.0.insert(master.replication_id.to_owned(), (offset, now));
        }
        let Some(fork) = master.fork else { return false };
        self.0.remove(fork.replication_id).is_some_and(|(confirmed, _)| fork.offset < confirmed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_loss(confirmed_offset: u64) -> [bool; 2] {
        let now = Instant::now();
        let mut offsets = ConfirmedOffsets::default();
        let old = MasterInfo::parse("role:master\nmaster_replid:old\nsecond_repl_offset:-1").unwrap();
        let new = "role:master\nmaster_replid:new\nmaster_replid2:old\nsecond_repl_offset:43";
        assert!(!offsets.record(&old, confirmed_offset, now));
        // A member that has left reports no offset, which does not take back what it has confirmed.
        assert!(!offsets.record(&old, 0, now));
        [(); 2].map(|()| offsets.record(&MasterInfo::parse(new).unwrap(), 50, now))
    }

    #[test]
    fn successor_that_lacks_a_confirmed_write_is_reported_once() {
        assert_eq!(is_loss(42), [false, false]);
        assert_eq!(is_loss(43), [true, false]);
    }
}
