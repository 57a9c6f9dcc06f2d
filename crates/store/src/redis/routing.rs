//! Reads a group's routing state without its members.

use rsc_group_core::{ROUTING_FIELDS, RoutingState, load_routing};
use rsc_protocol::GroupKey;
use rsc_redis::CommandError;
use tokio::time::Instant;
use tracing::Instrument;

use super::{RedisStore, reply};
use crate::api::types::StoreError;
use crate::metrics;

const NAME: &str = "read_routing";

pub(super) async fn read_routing(
    store: &RedisStore,
    group: &GroupKey,
) -> Result<Option<RoutingState>, StoreError> {
    let key = store.keys.metadata(group);
    let commands = [
        redis::cmd("HMGET").arg(&key).arg(&ROUTING_FIELDS).to_owned(),
        // The length reveals most damage to the snapshot.
        redis::cmd("HSTRLEN").arg(&key).arg("aggregate").to_owned(),
    ];
    let started = Instant::now();
    let request = store.replication.pipeline(&store.client, &key, &commands, started + store.command_timeout);
    let replies = request.instrument(metrics::span(NAME, &key)).await;
    metrics::record_latency(NAME, started.elapsed());
    let mut replies = replies.map_err(|failure| failure.with_key(&key).into_error())?.into_iter();
    // After an error reply, the full read reports the cause.
    let Some(Ok(values)) = replies.next() else { return Ok(None) };
    let snapshot_len = match replies.next() {
        Some(Ok(length)) => reply::number(length)?,
        Some(Err(error)) => return Err(error.with_key(&key).into_error()),
        None => return Err(CommandError::missing_reply().into_error()),
    };
    Ok(load_routing(&reply::parse_hmget(&ROUTING_FIELDS, values)?, snapshot_len))
}
