//! Warns if a client that is not the shard's owner keeps reading in the consumer group.
//!
//! Redis cannot fence `XREADGROUP`, so a plain loop that was left running takes messages beside the owner. Two
//! rules tell it from the late reads that a handoff, a lost reply or a failover can cause:
//!
//! - The [names](consumer_name) of this library do not count, because its consumers stop reading by themselves.
//! - The former owner may be another project's client, with one read on its way. So the warning takes a second
//!   read, which must come after the first was discovered.

use std::time::Duration;

use parking_lot::Mutex;

use super::context::Context;
use super::failure_log::key_text;

/// The minimum time between two of a consumer's warnings.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// Redis rounds idle times down to this.
const IDLE_RESOLUTION: Duration = Duration::from_millis(1);

/// Returns a new name for a member in Redis consumer groups.
pub(super) fn consumer_name(member_id: &str) -> String {
    format!("{member_id}:{:08x}", rand::random::<u32>())
}

/// Returns whether `name` is a [`consumer_name`], possibly with the suffix of stored attempts.
fn is_name_of_library(name: &str) -> bool {
    let is_random_part = |part: &str| part.len() == 8 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.split(':').skip(1).any(is_random_part)
}

/// Redis's statement that a consumer name has read in the group.
pub(super) struct ObservedRead<'a> {
    pub(super) name: &'a str,
    /// The time since that read, according to Redis.
    pub(super) idle: Duration,
    /// When the command that has shown it was about to be sent.
    pub(super) asked_at: Duration,
}

/// The reads of other clients that one session has seen in its shard.
pub(super) struct OtherReaders(Mutex<Evidence>);

struct Evidence {
    /// A read before this time is known, or precedes the session.
    known_until: Duration,
    has_seen_read: bool,
}

impl OtherReaders {
    pub(super) fn since(session_start: Duration) -> Self {
        OtherReaders(Mutex::new(Evidence { known_until: session_start, has_seen_read: false }))
    }

    /// Notes a read in `shard`, and warns if it proves another reader.
    pub(super) fn note(&self, context: &Context, shard: &str, read: &ObservedRead<'_>) {
        let now = context.clock.now();
        if !self.is_repeated_read(read, now) {
            return;
        }
        let mut warn_at = context.warn_of_other_reader_at.lock();
        if now >= *warn_at {
            *warn_at = now + WARNING_INTERVAL;
            drop(warn_at);
            log!(
                warn,
                context.group,
                shard,
                reader = key_text(read.name.as_bytes()),
                "another client reads this group with XREADGROUP, so messages run twice or only there; stop it"
            );
        }
    }

    fn is_repeated_read(&self, read: &ObservedRead<'_>, now: Duration) -> bool {
        let mut evidence = self.0.lock();
        let earliest_read = read.asked_at.saturating_sub(read.idle + IDLE_RESOLUTION);
        if earliest_read <= evidence.known_until || is_name_of_library(read.name) {
            return false;
        }
        evidence.known_until = now;
        std::mem::replace(&mut evidence.has_seen_read, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the seconds of each read and of its discovery, in a session that starts at second 10.
    fn warns(name: &str, reads: &[(u64, u64)]) -> bool {
        let readers = OtherReaders::since(Duration::from_secs(10));
        reads.iter().any(|&(read_at, seen_at)| {
            let now = Duration::from_secs(seen_at);
            let read = ObservedRead { name, idle: Duration::from_secs(seen_at - read_at), asked_at: now };
            readers.is_repeated_read(&read, now)
        })
    }

    #[test]
    fn takes_two_reads_of_another_client_during_the_session() {
        assert!(warns("worker-1", &[(11, 11), (12, 12)]));
        assert!(!warns("worker-1", &[(11, 11), (11, 12), (11, 13)]), "one late read");
        assert!(!warns("worker-1", &[(8, 11), (9, 12), (13, 13)]), "a failover brings back old reads");
    }

    #[test]
    fn ignores_late_reads_of_this_library() {
        let name = consumer_name("host:1");
        for name in [format!("{name}:waiting-1"), name] {
            assert!(!warns(&name, &[(11, 11), (12, 12), (13, 13)]), "{name}");
        }
    }
}
