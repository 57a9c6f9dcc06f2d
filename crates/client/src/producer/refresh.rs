//! Refreshes routing on a dedicated thread, so that a blocked application runtime cannot stop it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rsc_protocol::routing::{ProducerRouting, SHARD_HASH};

use super::shared::{Fetch, RefreshAction, Shared};
use crate::error::{RequestError, StartError};
use crate::state::ProducerEvent;
use crate::transport::coordinator::{CoordinatorClient, RoutingResponse};

/// Timers stop while the machine is suspended but the routing TTL does not, so wake up regularly.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// Avoids spinning when a timer fires slightly early.
const MIN_SLEEP: Duration = Duration::from_millis(1);

/// Spawns the thread, which runs until [`Shared::close`].
pub(super) fn start(
    shared: Arc<Shared>,
    coordinator: CoordinatorClient,
    request_timeout: Duration,
) -> Result<(), StartError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(StartError::Thread)?;
    let work = move || {
        runtime.block_on(run(&shared, &coordinator, request_timeout));
        // Do not wait for a hung DNS lookup.
        runtime.shutdown_background();
        drop(coordinator);
        shared.thread_ended();
    };
    std::thread::Builder::new()
        .name("rsc-producer".to_owned())
        .spawn(work)
        .map(|_| ())
        .map_err(StartError::Thread)
}

async fn run(shared: &Shared, coordinator: &CoordinatorClient, request_timeout: Duration) {
    let mut in_flight: Option<BoxFuture<'_, _>> = None;
    while let RefreshAction::Continue(fetch, wakes_in) = shared.next_action() {
        if let Some(fetch) = fetch {
            in_flight = Some(fetch_routing(coordinator, fetch, request_timeout).boxed());
        }
        let response = async {
            match &mut in_flight {
                Some(in_flight) => in_flight.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            (event, failure) = response => {
                in_flight = None;
                shared.on_response(event, failure);
            }
            () = shared.woken() => {}
            () = tokio::time::sleep(wakes_in.clamp(MIN_SLEEP, MAX_SLEEP)) => {}
        }
    }
}

async fn fetch_routing(
    coordinator: &CoordinatorClient,
    Fetch { request, etag }: Fetch,
    request_timeout: Duration,
) -> (ProducerEvent, Option<RequestError>) {
    // Time out before the state machine does, so that there is an error to report.
    let timeout = request_timeout - request_timeout / 20;
    let result = coordinator.routing(etag.as_deref(), timeout).await.and_then(|response| match response {
        RoutingResponse::Unchanged => Ok(ProducerEvent::Unchanged { request }),
        RoutingResponse::Fresh { routing, etag } => {
            validate(&routing).map(|()| ProducerEvent::Routing { request, routing, etag })
        }
    });
    match result {
        Ok(event) => (event, None),
        Err(error) => (ProducerEvent::Failed { request, retry_after: error.retry_after() }, Some(error)),
    }
}

fn validate(routing: &ProducerRouting) -> Result<(), RequestError> {
    if !routing.hash.is_empty() && routing.hash != SHARD_HASH {
        return Err(RequestError::UnsupportedHash(routing.hash.clone()));
    }
    let mut indices: Vec<u32> = routing.shards.iter().map(|shard| shard.shard_index).collect();
    indices.sort_unstable();
    if indices.into_iter().eq(0..routing.shard_count) {
        Ok(())
    } else {
        Err(RequestError::InconsistentRouting)
    }
}

#[cfg(test)]
mod tests {

    use rsc_protocol::{GroupKey, MetadataVersion};

    use super::*;

    #[test]
    fn rejects_incomplete_routing_and_unknown_hash() {
        let group = GroupKey::new("orders", "billing").unwrap();
        let valid = ProducerRouting::new(&group, 4, MetadataVersion(1), "a", 30_000);
        validate(&valid).unwrap();
        validate(&ProducerRouting { hash: String::new(), ..valid.clone() }).unwrap();
        validate(&ProducerRouting::new(&group, 0, MetadataVersion(1), "a", 30_000)).unwrap();
        assert!(validate(&ProducerRouting { hash: "crc32".to_owned(), ..valid.clone() }).is_err());
        assert!(validate(&ProducerRouting { shard_count: 5, ..valid.clone() }).is_err());
        let mut twice = valid;
        twice.shards[3].shard_index = 2;
        assert!(validate(&twice).is_err());
    }
}
