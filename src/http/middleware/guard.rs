//! The middleware on every route: access control, query validation and auditing.

use actix_web::body::BoxBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::middleware::Next;
use actix_web::{Error, HttpMessage};
use tracing::Instrument;

use super::access::{Denied, authorize};
use super::audit::AuditGuard;
use crate::auth::Caller;
use crate::http::error::ApiError;
use crate::http::extract::body;
use crate::http::extract::query::Query;
use crate::http::route_spec::RouteSpec;
use crate::http::state::AppState;

/// Authorizes a request and runs its handler. This is the only path to any handler.
pub(crate) async fn guard(request: ServiceRequest, next: Next<BoxBody>) -> Result<ServiceResponse, Error> {
    let state = AppState::of(request.request())?;
    let route = RouteSpec::of(request.request()).ok_or_else(|| ApiError::internal("route has no spec"))?;
    if !route.methods.contains(request.method()) {
        let error = ApiError::method_not_allowed(&route.methods);
        return Ok(request.error_response(error));
    }
    let authorized = authorize(route, &request, state).await;
    if route.access.is_mutation(request.method()) {
        let action = route.operation_id(request.method());
        // Boxed to keep this future small: thousands of long polls may be parked in it.
        return Box::pin(run_mutation(action, authorized, request, next)).await;
    }
    let caller = match authorized {
        Ok(caller) => caller,
        Err(denied) => return Ok(request.error_response(denied.error)),
    };
    if let Err(error) = Query::of(request.request()) {
        return Ok(request.error_response(error));
    }
    if caller.user.is_some() {
        request.extensions_mut().insert(caller);
    }
    next.call(request).await
}

/// Runs or rejects a mutation, and audits the outcome.
async fn run_mutation(
    action: &'static str,
    authorized: Result<Caller, Denied>,
    mut request: ServiceRequest,
    next: Next<BoxBody>,
) -> Result<ServiceResponse, Error> {
    let mut audit = match authorized {
        Ok(caller) => {
            request.extensions_mut().insert(caller.clone());
            AuditGuard::start(action, &request, caller)?
        }
        Err(Denied { caller, error, should_audit }) => {
            if should_audit {
                AuditGuard::start(action, &request, caller)?.finish_with_error(&error).await;
            }
            return Ok(request.error_response(error));
        }
    };
    let validate = async {
        Query::of(request.request())?;
        audit.record_body(&body::buffer(&mut request).await?)
    };
    if let Err(error) = validate.await {
        audit.finish_with_error(&error).await;
        return Ok(request.error_response(error));
    }
    // Use a separate task, so that a client disconnect cancels neither the change nor its audit.
    let mutation = async move {
        let response = next.call(request).await?;
        audit.finish_with_response(&response).await;
        Ok(response)
    };
    match actix_rt::spawn(mutation.in_current_span()).await {
        Ok(response) => response,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => Err(ApiError::internal("mutation cancelled by shutdown").into()),
    }
}
