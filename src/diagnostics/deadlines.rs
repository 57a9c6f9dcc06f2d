//! How the wait for a member ends if the member does nothing about it, and when others may read then (protocol 4.2), in words.

use rsc_protocol::Timestamp;

/// Behind an instant that is later than the record alone would have it.
const LATE: &str = " (later than usual: for one lease after it has begun, or was interrupted, a coordinator expires and fences nobody)";
/// Behind an instant that another coordinator goes by.
const ELSEWHERE: &str = " (as the record has it: another coordinator serves the group, and is up to a lease later if it has just begun, was \
                         interrupted or has ended)";
/// Behind an instant at which this one would do it, where another one has fallen silent.
const AFTER_ANOTHER: &str = " at the latest (another coordinator served the group and has recorded nothing for a while: if it has not ended, it is sooner)";

/// What to do about a member that sends heartbeats and does not read.
const NOT_READING: &str = "its own code does not begin to read them, or does not report them with its epoch; look at that consumer, or evict it and end its process";

/// Whether a member has left what it was granted unread for so long that it does not just take its time.
pub(crate) fn is_idle(unread_since: Timestamp, lease_ms: i64, now: Timestamp) -> bool {
    now.since(unread_since) >= lease_ms
}

/// What is known of the end of the wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WaitEnd {
    /// When the member is fenced.
    pub(crate) fenced_at: Option<Timestamp>,
    /// When others may read at the latest: what a fenced member holds is on hold until its lease has run out.
    pub(crate) free_at: Option<Timestamp>,
    /// No heartbeat has come since then, for more than half of the lease.
    pub(crate) silent_since: Option<Timestamp>,
    /// When the member's lease is over if no heartbeat comes.
    pub(crate) lease_ends_at: Option<Timestamp>,
    /// Behind the instant at which something is done about the member.
    caveat: &'static str,
}

/// What becomes of the shards that are waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Then {
    /// Other members read them.
    Read,
    /// They were removed, and nobody does.
    Removed,
}

/// When a group was looked at, and by whom.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LookedAt {
    /// By the store's clock.
    pub(crate) now: Timestamp,
    /// The coordinator that looked is out of service until then.
    pub(crate) expires_nobody_before: Option<Timestamp>,
    /// Nothing can be recorded of the group: nobody is expired or fenced, and no heartbeat is on record.
    pub(crate) is_blocked: bool,
    /// Another coordinator serves the group.
    pub(crate) is_served_elsewhere: bool,
}

impl WaitEnd {
    /// Of a live member as it was when its group was looked at.
    pub(crate) fn of(
        last_heartbeat_at: Timestamp,
        lease_ends_at: Timestamp,
        fenced_at: Option<Timestamp>,
        looked: LookedAt,
    ) -> Self {
        if looked.is_blocked {
            return WaitEnd::default();
        }
        let lease = lease_ends_at.since(last_heartbeat_at).max(0);
        let silent_since = (looked.now.since(last_heartbeat_at) > lease / 2).then_some(last_heartbeat_at);
        let judged = |at: Timestamp| looked.expires_nobody_before.map_or(at, |before| at.max(before));
        let due = silent_since.map(|_| lease_ends_at).or(fenced_at);
        let fenced_at = fenced_at.map(judged);
        let free_at = match silent_since {
            Some(_) => Some(judged(lease_ends_at)),
            // Its last heartbeat may come right before.
            None => fenced_at.map(|at| at.max(last_heartbeat_at).plus(lease)),
        };
        let is_late = due.is_some_and(|due| judged(due) > due);
        let caveat = match (looked.is_served_elsewhere, is_late) {
            (true, true) => AFTER_ANOTHER,
            (true, false) => ELSEWHERE,
            (false, true) => LATE,
            (false, false) => "",
        };
        WaitEnd { fenced_at, free_at, silent_since, lease_ends_at: Some(lease_ends_at), caveat }
    }

    /// Behind who has not given back what; empty where nothing is known.
    pub(crate) fn sentence(&self, then: Then) -> String {
        let caveat = self.caveat;
        match (self.fenced_at, self.free_at, self.lease_ends_at) {
            _ if self.silent_since.is_some() => {
                self.silence_of("it", then).map(|silence| format!("; {silence}")).unwrap_or_default()
            }
            (Some(fenced), Some(free), _) => {
                let free = match then {
                    Then::Read => {
                        format!("others may read when its lease has run out, too, at {free} at the latest")
                    }
                    Then::Removed => format!(
                        "its lease has run out, too, at {free} at the latest; what was removed is read by nobody then"
                    ),
                };
                format!("; it is fenced if it has not by {fenced}{caveat}, and {free}")
            }
            (Some(fenced), None, _) => format!("; it is fenced if it has not by {fenced}{caveat}"),
            (None, _, Some(lease)) => format!("; its lease is over at {lease} unless it sends heartbeats"),
            _ => String::new(),
        }
    }

    /// When a member that has stopped sending heartbeats is gone.
    pub(crate) fn gone_at(&self) -> Option<Timestamp> {
        self.silent_since.and(self.free_at)
    }

    /// Behind who is waited for, if that one has stopped sending heartbeats.
    pub(crate) fn silence(&self) -> String {
        self.silence_of("it", Then::Read).map(|silence| format!("; {silence}")).unwrap_or_default()
    }

    /// The same as a sentence of its own, about a member that is called so.
    pub(crate) fn silence_of(&self, who: &str, then: Then) -> Option<String> {
        let (since, gone, caveat) = (self.silent_since?, self.gone_at()?, self.caveat);
        let then = match then {
            Then::Read => "its shards go to others",
            Then::Removed => "what was removed is read by nobody then",
        };
        Some(format!(
            "no heartbeat has come from {who} since {since}: if none does, it is gone at {gone}{caveat}, and {then}"
        ))
    }

    /// Behind "… was granted shards and has not reported yet that it reads". `unread_since`: since when, as recorded.
    pub(crate) fn unread(&self, unread_since: Option<Timestamp>, lease_ms: i64, now: Timestamp) -> String {
        let Some(since) = unread_since.filter(|_| self.silent_since.is_none()) else { return self.silence() };
        if is_idle(since, lease_ms, now) {
            format!(", since {since}, though it sends heartbeats: {NOT_READING}")
        } else {
            format!(", since {since}")
        }
    }
}
