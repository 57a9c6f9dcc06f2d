//! Refuses requests while the process is overloaded, and drops those whose client has gone (protocol:
//! "Overload").
//!
//! Heartbeats are decided in their handler, because only the body shows a leave or a release.

use std::time::Duration;

use actix_web::HttpRequest;
use rsc_coordinator::{CoordinatorError, Flow};

use crate::http::error::ApiError;
use crate::http::extract::source::connection;
use crate::http::route_spec::{Access, HEALTH, LOGIN, RouteSpec};
use crate::http::state::AppState;

/// How a request ranks when there is not enough CPU time for all.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rank<'a> {
    /// A read that nothing but its reader depends on. It is shed first.
    Query,
    /// A client needs it to keep working, so it ranks with the renewals of leases.
    Client(Flow<'a>),
}

impl<'a> Rank<'a> {
    /// Returns the rank of a request, or `None` if it is not shed here.
    ///
    /// An operator needs the probes, the metrics and health to see an overload, and changes to end it.
    pub(super) fn of(route: &RouteSpec, request: &'a HttpRequest) -> Option<Self> {
        match route.access {
            Access::Public if route.name == LOGIN => Some(Rank::Client(Flow::Logins)),
            Access::Routing => Some(Rank::Client(Flow::Routing(request.path()))),
            Access::Public | Access::Scrape | Access::Member | Access::Erase => None,
            Access::Data if route.name == HEALTH || route.access.is_mutation(request.method()) => None,
            Access::Data | Access::Messages => Some(Rank::Query),
        }
    }
}

/// Returns once an authorized request may be served.
///
/// # Errors
/// `COORDINATOR_OVERLOADED` if it is shed.
pub(super) async fn admit(
    route: &RouteSpec,
    request: &HttpRequest,
    state: &AppState,
) -> Result<(), ApiError> {
    let Some(rank) = Rank::of(route, request) else { return Ok(()) };
    if let Some(connection) = connection(request) {
        connection.cancel_if_client_goes().await;
    }
    let coordinator = &state.coordinator;
    match rank {
        Rank::Query if !coordinator.overload().admits_query() => Err(CoordinatorError::shed().into()),
        Rank::Client(flow) if !coordinator.overload().admits(flow) => {
            let interval = Duration::from_millis(coordinator.settings().timing.heartbeat_interval_ms);
            Err(ApiError::from(CoordinatorError::shed()).too_many_requests(interval))
        }
        Rank::Query | Rank::Client(_) => Ok(()),
    }
}
