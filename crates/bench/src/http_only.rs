//! The HTTP-only baseline: parses a heartbeat and returns a response of typical size.

use actix_web::web::{Json, Path};
use actix_web::{App, HttpServer, web};
use anyhow::Result;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};

use crate::ServerArgs;

pub(crate) const ROUTE: &str = "/coord/v1/streams/{stream}/groups/{group}/members/{member}/heartbeat";

async fn heartbeat(
    _: Path<(String, String, String)>,
    request: Json<HeartbeatRequest>,
) -> Json<HeartbeatResponse> {
    Json(rsc_bench::echo(&request))
}

pub(crate) fn serve(args: &ServerArgs) -> Result<()> {
    let server = HttpServer::new(|| App::new().route(ROUTE, web::post().to(heartbeat)));
    let server = match args.workers {
        Some(workers) => server.workers(workers.get()),
        None => server,
    };
    let server = server.keep_alive(std::time::Duration::from_secs(75)).bind(("127.0.0.1", args.port))?;
    actix_web::rt::System::new().block_on(server.run())?;
    Ok(())
}
