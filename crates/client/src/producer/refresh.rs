//! Refreshes routing on a dedicated thread, so that a blocked application runtime cannot stop it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rsc_protocol::pluralize;
use rsc_protocol::routing::{ProducerRouting, SHARD_HASH};

use super::shared::{Fetch, RefreshAction, Shared};
use crate::error::StartError;
use crate::state::ProducerEvent;
use crate::transport::coordinator::{CoordinatorClient, RequestError, RoutingResponse};

/// Timers stop while the machine is suspended but the routing TTL does not, so wake up regularly.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// Avoids spinning when a timer fires slightly early.
const MIN_SLEEP: Duration = Duration::from_millis(1);

type RoutingFuture = BoxFuture<'static, (ProducerEvent, Option<RequestError>)>;

/// Spawns the thread, which runs until [`Shared::close`].
pub(super) fn start(
    shared: Arc<Shared>,
    coordinator: CoordinatorClient,
    request_timeout: Duration,
) -> Result<(), StartError> {
    let no_thread = |error: std::io::Error| StartError::Thread(error.to_string());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(no_thread)?;
    let work = move || {
        runtime.block_on(run(&shared, &coordinator, request_timeout));
        // Do not wait for a hung DNS lookup.
        runtime.shutdown_background();
        drop(coordinator);
        shared.thread_ended();
    };
    std::thread::Builder::new().name("rsc-producer".to_owned()).spawn(work).map(|_| ()).map_err(no_thread)
}

async fn run(shared: &Shared, coordinator: &CoordinatorClient, request_timeout: Duration) {
    let mut in_flight: Option<RoutingFuture> = None;
    while let RefreshAction::Continue(fetch, wakes_in) = shared.next_action() {
        if let Some(fetch) = fetch {
            in_flight = Some(fetch_routing(coordinator.clone(), shared, fetch, request_timeout));
        }
        let reply = async {
            match &mut in_flight {
                Some(in_flight) => in_flight.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            (event, failure) = reply => {
                in_flight = None;
                shared.on_response(event, failure);
            }
            () = shared.woken() => {}
            () = tokio::time::sleep(wakes_in.clamp(MIN_SLEEP, MAX_SLEEP)) => {}
        }
    }
}

fn fetch_routing(
    coordinator: CoordinatorClient,
    shared: &Shared,
    fetch: Fetch,
    request_timeout: Duration,
) -> RoutingFuture {
    let group = shared.group.clone();
    // Time out before the state machine does, so that there is an error to report.
    let timeout = request_timeout - request_timeout / 20;
    let Fetch { request, etag } = fetch;
    async move {
        let reply = coordinator.routing(&group, etag.as_deref(), timeout).await;
        let reply = reply.and_then(|reply| {
            let what = match &reply {
                RoutingResponse::Fresh { routing, .. } => unusable(routing),
                RoutingResponse::Unchanged => None,
            };
            what.map_or(Ok(reply), |what| {
                let code = String::new();
                Err(RequestError { what, retry_after: None, is_permanent: false, code })
            })
        });
        match reply {
            Ok(RoutingResponse::Unchanged) => (ProducerEvent::Unchanged { request }, None),
            Ok(RoutingResponse::Fresh { routing, etag }) => {
                (ProducerEvent::Routing { request, routing, etag }, None)
            }
            Err(failure) => {
                let retry_after = failure.retry_after;
                (ProducerEvent::Failed { request, retry_after }, Some(failure))
            }
        }
    }
    .boxed()
}

/// Why nothing may be published by this answer.
fn unusable(routing: &ProducerRouting) -> Option<String> {
    if !routing.hash.is_empty() && routing.hash != SHARD_HASH {
        return Some(format!(
            "the coordinator wants the shard hash {:?}, which this version does not know: update the client",
            routing.hash
        ));
    }
    let mut indices: Vec<u32> = routing.shards.iter().map(|shard| shard.shard_index).collect();
    indices.sort_unstable();
    let is_complete = indices.into_iter().eq(0..routing.shard_count);
    (!is_complete).then(|| {
        format!(
            "the coordinator tells {} and names others: see its log",
            pluralize(routing.shard_count, "shard")
        )
    })
}

#[cfg(test)]
mod tests {

    use rsc_protocol::{GroupKey, MetadataVersion};

    use super::*;

    #[test]
    fn rejects_incomplete_routing_and_unknown_hash() {
        let group = GroupKey::new("orders", "billing").unwrap();
        let valid = ProducerRouting::new(&group, 4, MetadataVersion(1), "a", 30_000);
        assert_eq!(unusable(&valid), None);
        assert_eq!(unusable(&ProducerRouting { hash: String::new(), ..valid.clone() }), None);
        assert_eq!(unusable(&ProducerRouting::new(&group, 0, MetadataVersion(1), "a", 30_000)), None);
        assert!(unusable(&ProducerRouting { hash: "crc32".to_owned(), ..valid.clone() }).is_some());
        assert!(unusable(&ProducerRouting { shard_count: 5, ..valid.clone() }).is_some());
        let mut twice = valid;
        twice.shards[3].shard_index = 2;
        assert!(unusable(&twice).is_some());
    }
}
