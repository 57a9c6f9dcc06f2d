//! `rsc config probe`: the health check of the container image.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use rsc_process::stdio;

use crate::config::ServerConfig;

/// Less than the timeout of the image's `HEALTHCHECK`.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the coordinator that runs on this host with `server` whether it is ready.
///
/// # Errors
/// Fails if the coordinator does not answer, is shutting down or cannot reach Redis.
pub(crate) fn run(server: &ServerConfig) -> anyhow::Result<ExitCode> {
    let scheme = if server.tls.certificate_file.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}/readyz", local_address(server.listen));
    rsc_client::install_crypto_provider();
    // The certificate is for the name that clients use. The request carries no credentials.
    let client = reqwest::Client::builder().tls_danger_accept_invalid_certs(true).no_proxy().build()?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let response = client.get(&url).timeout(TIMEOUT).send().await.context("not ready")?;
        let status = response.status();
        ensure!(status.is_success(), "not ready: {status}: {}", response.text().await.unwrap_or_default());
        stdio::print("ready\n")?;
        Ok(ExitCode::SUCCESS)
    })
}

fn local_address(listen: SocketAddr) -> SocketAddr {
    match listen {
        SocketAddr::V4(_) if listen.ip().is_unspecified() => (Ipv4Addr::LOCALHOST, listen.port()).into(),
        SocketAddr::V6(_) if listen.ip().is_unspecified() => (Ipv6Addr::LOCALHOST, listen.port()).into(),
        _ => listen,
    }
}
