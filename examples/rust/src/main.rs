//! An order goes from [`api`] through the [`outbox`], `rsc relay` and a stream to [`billing`].

mod api;
mod billing;
mod database;
mod events;
mod outbox;

use std::env;
use std::time::Duration;

use rsc_client::consumer::BoxError;
use rsc_client::metrics::Exporter;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the shutdown waits for running requests.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().init();
    let metrics = Exporter::install()?;
    let database_url = env::var("DATABASE_URL").map_err(|_| "DATABASE_URL is not set")?;
    let pool = database::create_pool(&database_url)?;
    let address = env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:4000".to_owned());
    let listener = TcpListener::bind(&address).await?;
    let consumer = billing::start(pool.clone()).await?;

    let router = api::router(api::App { pool, consumer: consumer.clone(), metrics });
    let (stop_server, stop_request) = oneshot::channel::<()>();
    let server = axum::serve(listener, router).with_graceful_shutdown(async {
        let _ = stop_request.await;
    });
    let server = tokio::spawn(server.into_future());
    tracing::info!(address, "listening");

    let outcome = consumer.run_until_signal().await;
    let _ = stop_server.send(());
    let _ = timeout(REQUESTS_TIMEOUT, server).await;
    // If the consumer has failed, the exit status is 1, so that a supervisor restarts the process.
    outcome?;
    Ok(())
}
