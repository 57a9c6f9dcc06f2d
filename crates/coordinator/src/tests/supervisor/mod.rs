//! Starting, restarting and stopping actors.

mod discovery;
mod panics;
mod shutdown;

use crate::tests::*;

/// Returns a coordinator that serves `orders`, while its index refresh and its version poll wait for Redis.
async fn start_with_stuck_discovery(store: &Arc<FaultyStore>) -> Coordinator {
    let coordinator = start_with_jobs(settings("a"), store);
    create(&coordinator, &orders(), 4).await;
    MemberState::new("m1").heartbeat_ok(&coordinator, &orders()).await;
    for call in ["read", "index"] {
        let calls = store.calls(call);
        store.block(call);
        eventually("a pass is stuck", async || store.calls(call) > calls).await;
    }
    // Other jobs read the index too. By now, the index refresh waits with them.
    sleep(coordinator.settings().index_refresh_interval).await;
    coordinator
}
