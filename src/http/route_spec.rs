//! Route metadata, shared by middleware, extractors and the OpenAPI generator.

use actix_web::HttpRequest;
use actix_web::http::Method;

use crate::auth::{Caller, Permission};
use crate::config::Role;

/// The name reported for requests that match no route.
pub(crate) const UNKNOWN: &str = "unknown";
pub(crate) const HEARTBEAT: &str = "heartbeat";
pub(crate) const WILL: &str = "will";
/// Errors on this route never echo the request, which may contain a password.
pub(crate) const LOGIN: &str = "login";
pub(crate) const HEALTH: &str = "health";
/// Its handler checks the token, because any user may log out, and may repeat that.
pub(crate) const LOGOUT: &str = "logout";
pub(crate) const AUDIT: &str = "audit";
pub(crate) const HISTORY: &str = "history";
pub(crate) const PENDING: &str = "pending";
pub(crate) const SEARCH: &str = "search_messages";
pub(crate) const ERASE: &str = "erase";
pub(crate) const REDRIVE: &str = "redrive_dead_letters";

/// Describes a route. Attached to its actix resource as app data.
#[derive(Clone)]
pub(crate) struct RouteSpec {
    /// Identifies the route in metrics and traces.
    pub(crate) name: &'static str,
    /// The path template, with parameters in braces.
    pub(crate) path: String,
    pub(crate) methods: Vec<Method>,
    pub(crate) access: Access,
    pub(crate) scope: Scope,
    /// Whether the `KEYS` role may call the route for one key. The handler enforces that limit.
    pub(crate) is_open_to_keys_role: bool,
    /// The accepted query parameters. `None` accepts any query string.
    pub(crate) query: Option<&'static [&'static str]>,
}

impl RouteSpec {
    /// Returns the route that matched `request`.
    pub(crate) fn of(request: &HttpRequest) -> Option<&RouteSpec> {
        request.app_data()
    }

    /// Returns the name of the route that matched `request`, or [`UNKNOWN`].
    pub(crate) fn name_of(request: &HttpRequest) -> &'static str {
        RouteSpec::of(request).map_or(UNKNOWN, |route| route.name)
    }

    /// Returns whether only the `KEYS` role lets `caller` use the route.
    pub(crate) fn admits_by_keys_role(&self, method: &Method, caller: &Caller) -> bool {
        self.is_open_to_keys_role
            && caller.has_permission(Permission::Keys)
            && self.access.permission(method).is_some_and(|permission| !caller.has_permission(permission))
    }

    /// Returns the names of the roles that the route admits. A route without authentication has none.
    pub(crate) fn roles(&self, method: &Method) -> Vec<&'static str> {
        let permission = self.access.permission(method);
        let admits = |role: &Role| {
            self.name == LOGOUT
                || permission.is_some_and(|permission| permission.is_granted_to(*role))
                || (self.is_open_to_keys_role && Permission::Keys.is_granted_to(*role))
        };
        Role::ALL.into_iter().filter(admits).map(Role::name).collect()
    }

    /// Returns whether the route reads a page of stream entries, which can be several MiB.
    pub(crate) fn reads_page(&self) -> bool {
        self.access == Access::Messages || [AUDIT, HISTORY].contains(&self.name)
    }

    /// Returns the stable ID used as OpenAPI `operationId` and as audit `action`.
    pub(crate) fn operation_id(&self, method: &Method) -> &'static str {
        match (self.name, method) {
            ("settings", &Method::POST) => "change_settings",
            ("seek", &Method::DELETE) => "cancel_seek",
            ("group", &Method::POST) => "create_group",
            ("group", &Method::DELETE) => "delete_group",
            ("create_stream", &Method::DELETE) => "delete_stream",
            ("retention", &Method::POST) => "set_retention",
            (name, _) => name,
        }
    }
}

/// How a route treats a user who is limited to some streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The path names a stream, which the user must be allowed to access.
    Stream,
    /// The path names a group of such a stream.
    Group,
    /// The handler omits other streams, or reveals nothing about any stream.
    Filtered,
    /// The user is rejected. This is the default for a path that names no stream.
    AllStreams,
}

impl Scope {
    /// Derives the scope from a path template.
    pub(crate) fn of_path(path: &str) -> Self {
        let roots = ["/coord/v1/streams/{", "/coord/v1/monitoring/streams/{"];
        match roots.iter().find_map(|root| path.strip_prefix(root)?.split_once('}')) {
            Some((_, rest)) if rest.starts_with("/groups/{") => Scope::Group,
            Some(_) => Scope::Stream,
            None => Scope::AllStreams,
        }
    }
}

/// The access policy of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// No authentication: probes, login and static documents.
    Public,
    /// Requires read permission if `security.metrics-require-auth` is set.
    Scrape,
    /// `GET` and `HEAD` require read permission; other methods require write permission.
    Data,
    /// Changes that only administrators may make.
    Erase,
    /// Returns message payloads, which requires a permission of its own.
    Messages,
    /// Requires the member permission, unless `security.authenticate-member-api` is false.
    Member,
    /// Like `Member`, but read permission is also sufficient.
    Routing,
}

impl Access {
    /// Returns the permission that `method` requires when this policy is enforced.
    pub(crate) fn permission(self, method: &Method) -> Option<Permission> {
        match self {
            Access::Public => None,
            Access::Data if self.is_mutation(method) => Some(Permission::Write),
            Access::Data | Access::Scrape => Some(Permission::Read),
            Access::Erase => Some(Permission::Erase),
            Access::Messages => Some(Permission::Messages),
            Access::Member => Some(Permission::Member),
            Access::Routing => Some(Permission::Routing),
        }
    }

    /// Whether the request is an administrative change, which is rate-limited and audited.
    pub(crate) fn is_mutation(self, method: &Method) -> bool {
        matches!(self, Access::Data | Access::Erase) && !matches!(*method, Method::GET | Method::HEAD)
    }
}
