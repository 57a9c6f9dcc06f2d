//! `--listen`: publishes the messages of `POST /publish/{stream}` requests.

mod budget;
mod messages;
mod producers;
mod request;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_server::ServerHandle;
use actix_web::web::{self, Data, ServiceConfig};
use rsc_client::producer::ProducerBuilder;
use rsc_process::client::http_server::{self, Connections};
use rsc_process::client::status::Readiness;
use rsc_process::log_writer::print_line;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use self::budget::Budget;
use self::producers::{Producers, START_TIMEOUT};
use self::request::{BODY_TIMEOUT, State};
use super::secret::Secret;

/// Further connections wait to be accepted. This leaves files for Redis under a limit of 1,024.
const MAX_CONNECTIONS: usize = 768;
/// How long a new connection may stay without an acceptable request while the server is full.
const CONNECTION_GRACE: Duration = Duration::from_secs(1);
/// Longer than common clients keep an idle connection, so that closing it does not hit a request.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// The running HTTP server and its producers.
pub(super) struct Publisher {
    producers: Arc<Producers>,
    handle: ServerHandle,
    server: Mutex<JoinHandle<std::io::Result<()>>>,
}

impl Publisher {
    /// Listens on `address`.
    ///
    /// `publish_time` is the longest that a producer takes for one call.
    pub(super) fn start(
        address: SocketAddr,
        secret: Option<Secret>,
        builder: ProducerBuilder,
        publish_time: Duration,
    ) -> anyhow::Result<Self> {
        let producers = Arc::new(Producers::new(builder)?);
        let socket = http_server::bind("--listen", address)?;
        let address = socket.local_addr()?;
        let connections = Connections::new(MAX_CONNECTIONS, CONNECTION_GRACE);
        let state = Data::new(State {
            producers: Arc::clone(&producers),
            secret,
            budget: Budget::default(),
            connections: Arc::clone(&connections),
        });
        let routes = move |config: &mut ServiceConfig| {
            config.app_data(state.clone()).default_service(web::to(request::respond));
        };
        let request_time = publish_time.saturating_add(BODY_TIMEOUT + START_TIMEOUT);
        let server = http_server::serve(socket, connections, IDLE_TIMEOUT.into(), request_time, routes)?;
        let handle = server.handle();
        let server = Mutex::new(tokio::spawn(server));
        print_line(&format!("listening on http://{address}"));
        Ok(Publisher { producers, handle, server })
    }

    /// Waits for an error that ends publishing to all streams.
    ///
    /// Meanwhile `readiness`, if given, says whether Redis and a coordinator have been reached.
    pub(super) async fn run(&self, readiness: Option<&Readiness>) -> anyhow::Error {
        if let Some(readiness) = readiness
            && let Err(error) = self.producers.wait_for_servers(readiness).await
        {
            return error;
        }
        let mut server = self.server.lock().await;
        tokio::select! {
            error = self.producers.fatal_error() => error.into(),
            result = &mut *server => anyhow::anyhow!("the HTTP server stopped: {result:?}"),
        }
    }

    /// Stops listening, and finishes the running requests.
    pub(super) async fn stop(&self) {
        self.handle.stop(true).await;
        self.producers.close().await;
    }
}
