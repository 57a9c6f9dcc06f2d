//! Authenticates, authorizes and rate-limits requests (protocol: "HTTP API").

use actix_web::dev::ServiceRequest;
use actix_web::http::header::AUTHORIZATION;
use actix_web::{HttpMessage, HttpRequest};
use rsc_protocol::ErrorCode;
use rsc_protocol::selection::Selection;

use super::browser;
use super::scope::{check_own_group, check_route};
use crate::auth::{AuthError, Authenticator, Caller, Permission, Source};
use crate::http::error::ApiError;
use crate::http::extract::source::source;
use crate::http::route_spec::{Access, RouteSpec};
use crate::http::state::AppState;

/// Whether the configuration requires authentication for routes with this policy.
fn is_enforced(access: Access, auth: &Authenticator) -> bool {
    match access {
        Access::Public => false,
        Access::Data | Access::Erase | Access::Messages => auth.is_enabled(),
        Access::Scrape => auth.metrics_require_auth,
        Access::Member | Access::Routing => auth.authenticate_member_api,
    }
}

/// Applies a route's access policy and returns the caller.
///
/// If the route needs no permission, credentials are ignored and the caller is anonymous.
pub(crate) async fn authorize(
    route: &RouteSpec,
    request: &ServiceRequest,
    state: &AppState,
) -> Result<Caller, Box<Denied>> {
    let access = route.access;
    let auth = &state.auth;
    let source = source(request.request(), auth);
    let address = source.address;
    let is_mutation = access.is_mutation(request.method());
    let deny = |caller: Caller, error: ApiError| {
        // Of the denied mutations over the quota, only the first is audited.
        let should_audit = !is_mutation
            || match auth.record_denial(&caller, address) {
                Ok(()) => true,
                Err(limited) => limited.is_first,
            };
        Box::new(Denied { caller, error, should_audit })
    };
    let permission = access.permission(request.method()).filter(|_| is_enforced(access, auth));
    if let Err(error) = browser::check(request, access, permission.is_some()) {
        return Err(deny(Caller::anonymous(), error));
    }
    let caller = match permission {
        None => Caller::anonymous(),
        Some(permission) => {
            let caller = match authenticate(request, access, auth, source).await {
                Ok(caller) => caller,
                Err(error) => return Err(deny(Caller::anonymous(), error)),
            };
            if !caller.has_permission(permission) && !route.admits_by_keys_role(request.method(), &caller) {
                let error = forbidden(route, &caller, permission);
                return Err(deny(caller, error));
            }
            if let Some(group) = &caller.group
                && let Err(error) = check_own_group(route, request.uri().path(), group)
            {
                return Err(deny(caller, error));
            }
            // Boxed to keep this future small.
            if caller.streams.is_limited()
                && let Err(error) =
                    Box::pin(check_route(route, request.uri().path(), &caller.streams, state)).await
            {
                return Err(deny(caller, error));
            }
            caller
        }
    };
    if !is_mutation
        && route.admits_by_keys_role(request.method(), &caller)
        && let Err(limited) = auth.record_key_read(&caller)
    {
        let limit = limited.limit;
        let message = format!(
            "more than {limit} reads of keys within a minute \
             (ten times security.rate-limit.mutations-per-minute)"
        );
        return Err(deny(caller, ApiError::rate_limited(message, limited.retry_after)));
    }
    Ok(caller)
}

/// Counts a mutation that [`authorize`] has allowed against the caller's rate limit.
pub(super) fn count_mutation(
    request: &HttpRequest,
    auth: &Authenticator,
    caller: Caller,
    is_dry_run: bool,
) -> Result<(), Box<Denied>> {
    auth.record_mutation(&caller, source(request, auth).address, is_dry_run).map_err(|limited| {
        let limit = limited.limit;
        let message = format!(
            "more than {limit} mutations within a minute \
             (security.rate-limit.mutations-per-minute); nothing was changed"
        );
        let error = ApiError::rate_limited(message, limited.retry_after);
        Box::new(Denied { caller, error, should_audit: limited.is_first })
    })
}

/// Checks that the caller may read or change the messages that `selection` names.
///
/// The `KEYS` role allows a selection by key alone. Anything else needs the route's own permission,
/// and a key or an error also needs the `MESSAGES` role.
pub(crate) fn check_selection(
    request: &HttpRequest,
    state: &AppState,
    selection: &Selection,
) -> Result<(), ApiError> {
    if !is_enforced(Access::Messages, &state.auth) {
        return Ok(());
    }
    let route = RouteSpec::of(request).ok_or_else(|| ApiError::internal("route has no spec"))?;
    let caller = request.extensions().get::<Caller>().cloned().unwrap_or_else(Caller::anonymous);
    let is_one_key = selection.key.is_some() && !selection.has_error();
    if is_one_key && route.is_open_to_keys_role && caller.has_permission(Permission::Keys) {
        return Ok(());
    }
    let for_route = route.access.permission(request.method());
    let for_selection = (!selection.is_empty()).then_some(Permission::Messages);
    match for_route.into_iter().chain(for_selection).find(|required| !caller.has_permission(*required)) {
        Some(missing) => Err(forbidden(route, &caller, missing)),
        None => Ok(()),
    }
}

/// Returns whether a response may show the keys and errors of any messages to its caller.
pub(crate) fn may_see_messages(request: &HttpRequest, state: &AppState) -> bool {
    !is_enforced(Access::Messages, &state.auth)
        || request
            .extensions()
            .get::<Caller>()
            .is_some_and(|caller| caller.has_permission(Permission::Messages))
}

/// A request rejected by [`authorize`].
pub(crate) struct Denied {
    /// Anonymous if authentication failed.
    pub(crate) caller: Caller,
    pub(crate) error: ApiError,
    /// False for repeated denials, which would flood the audit log.
    pub(crate) should_audit: bool,
}

async fn authenticate(
    request: &ServiceRequest,
    access: Access,
    auth: &Authenticator,
    source: Source<'_>,
) -> Result<Caller, ApiError> {
    let mut headers = request.headers().get_all(AUTHORIZATION);
    let Some(authorization) = headers.next() else {
        return Err(ApiError::unauthorized(
            "authentication required: no bearer token or Basic credentials were sent",
        ));
    };
    if headers.next().is_some() {
        return Err(ApiError::unauthorized("the Authorization header was sent twice"));
    }
    let caller = auth.authenticate(authorization.as_bytes(), source).await?;
    match auth.check_not_logged_out(&caller) {
        // On a cluster, the node with the list can be down while a group's own is up. That group must go on.
        Err(AuthError::RevocationsUnknown) if matches!(access, Access::Member | Access::Routing) => {
            Ok(caller)
        }
        checked => checked.map(|()| caller).map_err(ApiError::from),
    }
}

fn forbidden(route: &RouteSpec, caller: &Caller, permission: Permission) -> ApiError {
    let user = caller.user.as_deref().unwrap_or_default();
    let roles: Vec<_> = caller.roles.iter().map(|role| role.name()).collect();
    let alternative = if route.is_open_to_keys_role { ", or KEYS if it selects only by key" } else { "" };
    let message = format!(
        "user {user:?} has {}, but this operation requires one of {}{alternative} (security.users)",
        roles.join(", "),
        permission.roles().join(", ")
    );
    ApiError::new(ErrorCode::Forbidden, message)
}
