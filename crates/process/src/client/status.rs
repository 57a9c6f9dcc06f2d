//! `--status-listen`: health checks and the client library's metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_web::HttpResponse;
use actix_web::http::KeepAlive;
use actix_web::web::{self, Data, ServiceConfig};
use clap::Args;
use parking_lot::RwLock;
use rsc_client::metrics::Exporter;
use serde_json::json;

use super::http_server::{self, Connections};
use crate::log_writer::print_line;

/// The heading of the flags for status and logs in grouped help.
pub const MONITORING: &str = "Monitoring";

const MAX_CONNECTIONS: usize = 128;
/// While the server is full, it closes connections of this age. It so works through a full backlog of
/// silent ones well within the one second that a Kubernetes probe waits.
const CONNECTION_GRACE: Duration = Duration::from_millis(25);

/// The flag that starts the status server.
#[derive(Args, Clone, Debug)]
pub struct StatusArguments {
    /// Serve /livez, /readyz and /metrics without authentication at this address, such as
    /// 0.0.0.0:9100 [default: off]
    #[arg(long, value_name = "ADDRESS")]
    status_listen: Option<SocketAddr>,
}

/// Returns the reason why the process is not ready, if there is one.
type Check = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Decides the response to `/readyz`. Clones share the decision.
#[derive(Clone)]
pub struct Readiness(Arc<RwLock<Check>>);

impl Readiness {
    /// Replaces the check, which is called for each request and must not block.
    pub fn set_check(&self, check: impl Fn() -> Option<String> + Send + Sync + 'static) {
        *self.0.write() = Box::new(check);
    }
}

impl StatusArguments {
    /// Serves until the process exits, if the flag was given.
    ///
    /// Call this before starting a client, because it installs the metrics exporter.
    pub fn serve(&self) -> anyhow::Result<Readiness> {
        let readiness = Readiness(Arc::new(RwLock::new(Box::new(|| Some("starting".to_owned())))));
        let Some(address) = self.status_listen else { return Ok(readiness) };
        let socket = http_server::bind("--status-listen", address)?;
        let address = socket.local_addr()?;
        let exporter = Data::new(Exporter::install_globally()?);
        let shared = Data::new(readiness.clone());
        let routes = move |config: &mut ServiceConfig| {
            config
                .app_data(exporter.clone())
                .app_data(shared.clone())
                .service(web::resource("/livez").get(livez).head(livez))
                .service(web::resource("/readyz").get(readyz).head(readyz))
                .service(web::resource("/metrics").get(metrics).head(metrics));
        };
        let connections = Connections::new(MAX_CONNECTIONS, CONNECTION_GRACE);
        tokio::spawn(http_server::serve(socket, connections, KeepAlive::Disabled, Duration::ZERO, routes)?);
        print_line(&format!("status on http://{address}"));
        Ok(readiness)
    }
}

async fn livez() -> HttpResponse {
    HttpResponse::Ok().json(json!({ "status": "UP" }))
}

async fn readyz(readiness: Data<Readiness>) -> HttpResponse {
    let not_ready_reason = (readiness.0.read())();
    match not_ready_reason {
        None => livez().await,
        Some(reason) => {
            HttpResponse::ServiceUnavailable().json(json!({ "status": "DOWN", "reason": reason }))
        }
    }
}

async fn metrics(exporter: Data<Exporter>) -> HttpResponse {
    HttpResponse::Ok().content_type("text/plain; version=0.0.4; charset=utf-8").body(exporter.render())
}
