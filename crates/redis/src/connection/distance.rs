//! Finds the in-sync replicas that are so far away that they slow down every write.

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::time::Instant;

use super::master_info::MasterInfo;
use super::reconnect::Connection;
use crate::values::text;

/// A replica is distant if its acknowledgement takes this long. Another zone takes a few milliseconds.
pub(super) const DISTANT: Duration = Duration::from_millis(25);

/// A replica must be distant in this many measurements in a row, so that one hiccup does not count.
const SAMPLES: usize = 3;

/// How long one measurement waits for each replica.
const MAX_WAIT_MS: u64 = 150;

/// Returns those of `members` that acknowledge each `write` late, and the least time that each has taken.
///
/// `listed` is the number of the master's replicas. A failure to measure names no replica.
pub(super) async fn measure(
    connection: &Arc<Connection>,
    write: &Cmd,
    members: Vec<String>,
    listed: usize,
    deadline: Instant,
) -> Vec<(String, Duration)> {
    let mut distant: Vec<_> = members.into_iter().map(|address| (address, Duration::MAX)).collect();
    for _ in 0..SAMPLES {
        if distant.is_empty() {
            break;
        }
        let steps = sample(connection, write, listed, deadline).await.unwrap_or_default();
        distant.retain_mut(|(address, least)| {
            *least = delay_of(address, &steps).unwrap_or_default().min(*least);
            *least >= DISTANT
        });
    }
    distant
}

/// The master's clock and its `INFO`.
type Step = (Duration, String);

/// Writes, and returns one step for that moment, and one for each further acknowledgement.
///
/// The master's own clock leaves out the network between this process and the master.
async fn sample(
    connection: &Arc<Connection>,
    write: &Cmd,
    listed: usize,
    deadline: Instant,
) -> Option<Vec<Step>> {
    let waits = (1..=listed).map(|count| redis::cmd("WAIT").arg(count).arg(MAX_WAIT_MS).to_owned());
    let causes = std::iter::once(write.clone()).chain(waits);
    let commands: Vec<Cmd> =
        causes.flat_map(|cause| [cause, redis::cmd("TIME"), MasterInfo::command()]).collect();
    let replies = connection.pipeline(&commands, deadline).await.ok()?;
    let replies: Vec<Value> = replies.into_iter().collect::<Result<_, _>>().ok()?;
    let step = |[_, time, info]: &[Value; 3]| {
        let (seconds, microseconds) = redis::from_redis_value_ref(time).ok()?;
        Some((Duration::from_secs(seconds) + Duration::from_micros(microseconds), text(info.clone()).ok()?))
    };
    replies.as_chunks().0.iter().map(step).collect()
}

/// Returns how long the replica at `address` took to acknowledge the write, or else how long it was awaited.
fn delay_of(address: &str, steps: &[Step]) -> Option<Duration> {
    let (written_at, info) = steps.first()?;
    let master = MasterInfo::parse(info).filter(MasterInfo::has_offsets)?;
    let position = master.position();
    let has_write = |(_, info): &&Step| {
        let late = MasterInfo::parse(info).map(|master| master.slow_replicas(Some(&position)));
        late.is_none_or(|late| !late.iter().any(|other| other == address))
    };
    let (acknowledged_at, _) = steps.iter().find(has_write).or(steps.last())?;
    Some(acknowledged_at.saturating_sub(*written_at))
}
