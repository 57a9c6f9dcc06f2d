//! Runs the servers of the `Deployment` in the libraries' test helpers.
//!
//! Once the servers are ready, it prints the URLs of the coordinator and of Redis on one line. They stop at
//! the first byte or at the end of standard input, which follows even if the test is killed.

use std::io::Read;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use rsc_process::stdio;
use tempfile::NamedTempFile;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::endpoints::Endpoints;
use super::private_redis::{MemoryLimit, PrivateRedis};
use super::stop::StopRequests;
use super::{SETUP_TIMEOUT, start_coordinator};

/// Runs an empty Redis, and a coordinator with the TOML in `config`.
pub(super) async fn run(program: &Path, config: &str, stop: &mut StopRequests) -> anyhow::Result<ExitCode> {
    let mut redis = PrivateRedis::start_on_free_port(program, MemoryLimit::Large).await?;
    let result = serve(&mut redis, config, stop).await;
    redis.stop().await;
    result
}

async fn serve(redis: &mut PrivateRedis, config: &str, stop: &mut StopRequests) -> anyhow::Result<ExitCode> {
    let file = NamedTempFile::new()?;
    std::fs::write(&file, config)?;
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let start = start_coordinator(listen, redis, "off", Some(file.path()));
    let (running, _config) =
        timeout(SETUP_TIMEOUT, start).await.context("the coordinator did not start")??;
    let endpoints = Endpoints { coordinator: running.address, redis: redis.address() };
    stdio::print(&format!("{} {}\n", endpoints.coordinator_url(), endpoints.redis_url()))?;

    // A read of tokio's standard input would keep the runtime from ending after a signal.
    let (sender, input) = oneshot::channel();
    std::thread::Builder::new().spawn(move || sender.send(std::io::stdin().read(&mut [0])))?;
    // The data is thrown away, so no test waits for a graceful shutdown.
    tokio::select! {
        _ = input => Ok(ExitCode::SUCCESS),
        _ = stop.next() => Ok(ExitCode::SUCCESS),
        status = redis.wait_for_exit() => bail!("the temporary Redis exited ({status})"),
    }
}
