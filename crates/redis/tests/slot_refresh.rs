//! Slot map refreshes during a cluster outage.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use rsc_redis::{CommandError, ConnectionRole, ConnectionSettings, Deployment, RedisClientError, RedisMode};
use tokio::net::TcpListener;
use tokio::time::Instant;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_share_one_refresh() {
    // A node that accepts connections and never replies.
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let accepted = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&accepted);
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((client, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::SeqCst);
            held.push(client);
        }
    });
    let mut settings = ConnectionSettings::new(format!("redis://{address}"));
    settings.mode = RedisMode::Cluster;
    settings.connect_timeout = Duration::from_millis(400);
    let deployment = Deployment::new(&settings).unwrap();
    let servers = &deployment.client;
    let request = async |number: usize| {
        let key = format!("key:{number}");
        let command = redis::cmd("GET").arg(&key).to_owned();
        servers
            .command(ConnectionRole::Default, &key, &command, Instant::now() + Duration::from_secs(30))
            .await
    };
    let before = accepted.load(Ordering::SeqCst);
    for reply in join_all((0..20).map(&request)).await {
        assert_matches!(reply, Err(CommandError::NotSent(RedisClientError::Unavailable(_))));
    }
    // Each refresh opens a new connection, because the previous attempt has timed out.
    let refreshes = accepted.load(Ordering::SeqCst) - before;
    assert!((1..=3).contains(&refreshes), "20 requests caused {refreshes} refreshes");

    // A failed refresh does not prevent the next one.
    let (before, until) = (accepted.load(Ordering::SeqCst), Instant::now() + Duration::from_secs(10));
    while accepted.load(Ordering::SeqCst) == before {
        assert!(Instant::now() < until, "no further refresh was started");
        request(0).await.unwrap_err();
    }
}
