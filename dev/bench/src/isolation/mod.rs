//! Checks that a healthy group keeps its leases while other callers abuse the coordinator.

mod attacks;

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rsc_client::Credentials;
use rsc_client::consumer::{BoxError, Consumer, Message, Shard};
use rsc_protocol::auth::LoginResponse;
use rsc_protocol::keys::shard_key;
use rsc_testkit::RedisServer;
use serde_json::{Value, json};
use tokio::time::sleep;

use self::attacks::Target;
use crate::deployment::Deployment;
use crate::http::Connection;
use crate::process::peak_memory;
use crate::{Program, targets};

/// The memory limit in the Kubernetes manifests.
const MAX_MEMORY_MIB: u64 = 512;
const LEASE: Duration = Duration::from_secs(4);
const HEALTHY_MEMBERS: usize = 3;
const SHARDS_PER_MEMBER: usize = 2;
const BACKLOG_MESSAGES: u64 = 100;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The stream, and group, that must be unaffected.
const HEALTHY: &str = "healthy";
/// The only stream that the `tenant` user may join.
const TENANT: &str = "tenant";
/// Holds small messages followed by large ones.
const LARGE: &str = "large";
/// Gets its consumer after Redis is full.
const BACKLOG: &str = "backlog";

/// The events that the consumers of one group have seen.
#[derive(Default)]
struct Observed {
    handled: AtomicU64,
    /// Shards that were revoked or lost.
    taken_away: AtomicU64,
}

pub(crate) fn run(program: &Program, duration: Duration) -> Result<()> {
    let hash = hash_password(&program.rsc, "tenant")?;
    let tenant = format!(
        r#"{{ username = "tenant", password = "{hash}", roles = ["MEMBER"], streams = ["{TENANT}"] }}"#
    );
    let deployment = Deployment::start_with_user(&program.rsc, tenant)?;
    // The attacks run on this thread and the consumers on the runtime's workers.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(measure(&deployment, duration))
}

async fn measure(deployment: &Deployment, duration: Duration) -> Result<()> {
    let redis = &deployment.redis;
    let port = *deployment.ports.first().context("no coordinator is running")?;
    let pid = *deployment.server_pids().first().context("no coordinator is running")?;
    let admin_token = log_in(port, "bench").await?;
    let tenant_token = log_in(port, "tenant").await?;
    create_streams(port, &admin_token, redis).await?;
    let start_consumer = async |stream: &str, member: &str, observed: &Arc<Observed>| {
        consume(port, &admin_token, redis, stream, member, observed).await
    };

    let healthy = Arc::<Observed>::default();
    let mut members = Vec::new();
    for index in 0..HEALTHY_MEMBERS {
        members.push(start_consumer(HEALTHY, &format!("m{index}"), &healthy).await?);
    }
    let is_balanced = || members.iter().all(|member| member.owned_shards().len() == SHARDS_PER_MEMBER);
    ensure!(wait_until(is_balanced).await, "the healthy group did not balance its shards");
    healthy.taken_away.store(0, Ordering::Relaxed);

    let target = Target { port, admin_token: &admin_token, tenant_token: &tenant_token };
    let backlog = Arc::<Observed>::default();
    let fill_redis = async {
        // A full Redis could reject the writes of the other attacks, so give them a head start.
        sleep(duration / 2).await;
        redis.exec(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
        redis.exec(&["CONFIG", "SET", "maxmemory", "8mb"]);
        start_consumer(BACKLOG, "m0", &backlog).await
    };
    let (attacks, late_consumer) = tokio::join!(attacks::run_all(target, duration), fill_redis);
    let _late_consumer = late_consumer?;
    let handled = || backlog.handled.load(Ordering::Relaxed);
    let has_drained = wait_until(|| handled() >= BACKLOG_MESSAGES).await;
    // A lease that was last renewed during the attacks takes this long to expire.
    sleep(LEASE).await;

    let lost = healthy.taken_away.load(Ordering::Relaxed);
    let peak_mib = peak_memory(pid)? >> 20;
    println!("| During {} s of abuse | |\n| --- | ---: |", duration.as_secs());
    for (name, attempts) in &attacks {
        println!("| {name} | {attempts} |");
    }
    println!("| messages drained from a full Redis | {} of {BACKLOG_MESSAGES} |", handled());
    println!("| shards lost by the healthy group | {lost} |");
    println!("| peak resident memory | {peak_mib} MiB |");
    ensure!(lost == 0 && is_balanced(), "the healthy group lost a lease");
    targets::at_most("Memory under abuse", peak_mib as f64, MAX_MEMORY_MIB as f64, "MiB");
    ensure!(has_drained, "a consumer did not drain its backlog from a full Redis");
    Ok(())
}

fn hash_password(rsc: &Path, password: &str) -> Result<String> {
    let mut command = Command::new(rsc);
    command.args(["config", "hash-password"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("failed to start {}", rsc.display()))?;
    writeln!(child.stdin.take().context("no standard input")?, "{password}")?;
    Ok(String::from_utf8(child.wait_with_output()?.stdout)?.trim().to_owned())
}

/// Returns a token for `user`, whose password is its name.
async fn log_in(port: u16, user: &str) -> Result<String> {
    let body = serde_json::to_vec(&json!({"username": user, "password": user}))?;
    let response: LoginResponse =
        Connection::open(port, None).await?.post("/coord/v1/auth/login", body).await?;
    Ok(response.access_token)
}

async fn create_streams(port: u16, token: &str, redis: &RedisServer) -> Result<()> {
    let mut connection = Connection::open(port, Some(&format!("Bearer {token}"))).await?;
    for (stream, shards) in
        [(HEALTHY, HEALTHY_MEMBERS * SHARDS_PER_MEMBER), (TENANT, 1), (LARGE, 1), (BACKLOG, 1)]
    {
        let body = json!({"initialShardCount": shards, "memberLeaseTtlMs": LEASE.as_millis(), "requestedBy": "bench"});
        connection.post::<Value>(&format!("/coord/v1/streams/{stream}"), serde_json::to_vec(&body)?).await?;
    }
    let large = "x".repeat(512 << 10);
    for (stream, count, payload) in
        [(LARGE, 50, "x"), (LARGE, 160, large.as_str()), (BACKLOG, BACKLOG_MESSAGES, "x")]
    {
        for _ in 0..count {
            redis.exec(&["XADD", &shard_key(stream, 0), "*", "payload", payload]);
        }
    }
    Ok(())
}

async fn consume(
    port: u16,
    token: &str,
    redis: &RedisServer,
    stream: &str,
    member: &str,
    observed: &Arc<Observed>,
) -> Result<Consumer> {
    let count_taken_away = {
        let observed = Arc::clone(observed);
        move |_: Shard| {
            observed.taken_away.fetch_add(1, Ordering::Relaxed);
            std::future::ready(())
        }
    };
    let observed = Arc::clone(observed);
    let consumer = Consumer::builder()
        .coordinator(format!("http://127.0.0.1:{port}"))
        .credentials(Credentials::token(token))
        .redis(redis.url())
        .stream(stream)
        .group(stream)
        .member_id(member)
        .concurrency(1)
        .on_revoked(count_taken_away.clone())
        .on_lost(count_taken_away)
        .start(move |_: Message| {
            observed.handled.fetch_add(1, Ordering::Relaxed);
            std::future::ready(Ok::<(), BoxError>(()))
        });
    Ok(consumer.await?)
}

/// Returns whether `condition` held within [`WAIT_TIMEOUT`].
async fn wait_until(condition: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    while !condition() && started.elapsed() < WAIT_TIMEOUT {
        sleep(Duration::from_millis(50)).await;
    }
    condition()
}
