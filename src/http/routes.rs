//! Every route, by name. What is not in this table is answered 404, another method 405 with `Allow`, a query parameter
//! that is not in it 400: whoever sends one (`?dryRun=true`) expects something of it that would not happen.

use actix_rt::task::JoinHandle;
use actix_web::body::MessageBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::Method;
use actix_web::middleware::{Next, from_fn};
use actix_web::web::{self, Data, ServiceConfig};
use actix_web::{Error, FromRequest, Handler, HttpMessage, HttpRequest, Resource, Responder};
use tracing::Instrument;

use super::error::ApiError;
use super::extract::body;
use super::extract::query::Query;
use super::handlers::{
    console, events, grafana, groups, heartbeat, login, migrations, monitoring, probes, producer_routing,
    stream_reads,
};
use super::middleware::access;
use super::middleware::access::Access;
use super::middleware::audit;
use super::middleware::audit::AuditGuard;
use super::openapi::reference;
use super::{AppState, openapi};
use crate::auth::{Caller, Permission};
use crate::config::Role;

/// The label of requests that no route takes.
pub(super) const UNKNOWN: &str = "unknown";
/// The route whose requests are never repeated in messages.
pub(super) const LOGIN: &str = "login";
/// The route that is called all the time.
pub(super) const HEARTBEAT: &str = "heartbeat";
/// What the time of heartbeats is counted under whose answers may be held back (protocol 4.5).
pub(super) const LONG_POLL: &str = "waiting_heartbeat";

/// Names as segments: empty ones too, so that they are refused as names and not as routes.
const STREAM: &str = "/coord/v1/streams/{p:[^/]*}";
const GROUP: &str = "/coord/v1/streams/{p:[^/]*}/groups/{g:[^/]*}";
const MONITORED: &str = "/coord/v1/monitoring/streams/{p:[^/]*}/groups/{g:[^/]*}";

/// Adds every route to an application.
pub(super) fn configure(config: &mut ServiceConfig) {
    for row in rows() {
        row.add_to(config);
    }
    config.default_service(web::to(no_route));
}

/// The table.
pub(super) fn rows() -> Vec<Route> {
    let group = |rest: &str| format!("{GROUP}{rest}");
    let monitored = |rest: &str| format!("{MONITORED}{rest}");
    let open = |name, pattern: &str| Route::new(name, pattern, Access::Public);
    let data = |name, pattern: &str| Route::new(name, pattern, Access::Data);
    let monitoring = |name, rest: &str| data(name, &format!("/coord/v1/monitoring{rest}"));
    let flat =
        |name, rest: &str| monitoring(name, &format!("/grafana/{rest}")).query(grafana::GROUP_PARAMETERS);
    vec![
        open("livez", "/livez").any_query().get(probes::livez),
        open("readyz", "/readyz").any_query().get(probes::readyz),
        Route::new("metrics", "/metrics", Access::Scrape).any_query().get(probes::metrics),
        open("openapi", "/openapi.json").get(openapi::openapi),
        open("docs", "/docs").get(reference::page),
        open("console", "/console").get(console::page),
        open("console_asset", "/console/{asset:[^/]*}").get(console::asset),
        open(LOGIN, "/coord/v1/auth/login").post(login::login),
        data("create_stream", STREAM).post(groups::create_stream),
        data("scale_stream", &format!("{STREAM}/scale")).post(migrations::scale_stream),
        data("scale_group", &group("/scale")).post(migrations::scale_group),
        data("migration", &group("/migrations/{id:[^/]*}")).get(migrations::read),
        data("roll_back", &group("/migrations/{id:[^/]*}/rollback")).post(migrations::roll_back),
        data("group", GROUP).get(groups::read).post(groups::create).delete(groups::delete),
        Route::new("producer_routing", &group("/producer-routing"), Access::Routing)
            .get(producer_routing::read),
        Route::new(HEARTBEAT, &group("/members/{m:[^/]*}/heartbeat"), Access::Member)
            .post(heartbeat::heartbeat),
        data("evict_member", &group("/members/{m:[^/]*}")).delete(groups::evict),
        monitoring("health", "/health").get(monitoring::health),
        monitoring("session", "/session").get(login::session),
        monitoring("compatibility", "/compatibility").get(monitoring::compatibility),
        monitoring("audit", "/audit").query(&["limit", "before"]).get(audit::read),
        monitoring("events", "/events").query(events::PARAMETERS).get(events::events),
        monitoring("groups", "/groups").get(monitoring::groups),
        data("group_summary", MONITORED).get(monitoring::summary),
        data("members", &monitored("/members")).get(monitoring::members),
        data("assignments", &monitored("/assignments")).get(monitoring::assignments),
        data("migrations", &monitored("/migrations")).get(migrations::list),
        data("monitored_migration", &monitored("/migrations/{id:[^/]*}")).get(migrations::read),
        data("offsets", &monitored("/offsets")).get(stream_reads::offsets),
        data("consumption", &monitored("/consumption")).get(stream_reads::consumption),
        data("messages", &monitored("/shards/{i:[^/]*}/messages"))
            .query(&["from", "to", "limit", "order", "id"])
            .get(stream_reads::messages),
        data("history", &monitored("/history")).query(&["limit", "before"]).get(stream_reads::history),
        data("actor", &monitored("/actor")).get(monitoring::actor),
        flat("grafana_groups", "groups").get(grafana::groups),
        flat("grafana_stream_options", "options/streams").get(grafana::stream_options),
        flat("grafana_group_options", "options/consumer-groups").get(grafana::group_options),
        flat("grafana_shard_options", "options/shards").get(grafana::shard_options),
        flat("grafana_members", "members").get(grafana::members),
        flat("grafana_shards", "shards").get(grafana::shards),
        flat("grafana_assignments", "assignments").get(grafana::assignments),
        flat("grafana_messages", "messages").query(grafana::MESSAGE_PARAMETERS).get(grafana::messages),
    ]
}

/// One thing that can be done: a method of a route.
pub(super) struct Operation {
    /// Its name for ever: `operationId`, and `action` on the audit trail.
    pub(super) id: &'static str,
    pub(super) method: &'static str,
    /// With the names of its parameters in braces.
    pub(super) path: String,
    pub(super) parameters: &'static [&'static str],
    pub(super) access: Access,
}

impl Operation {
    /// The chapter it belongs to.
    pub(super) fn tag(&self) -> &'static str {
        match self.path.strip_prefix("/coord/v1/") {
            None => "process",
            Some(rest) if rest.starts_with("auth/") => "authentication",
            Some(rest) if rest.starts_with("monitoring/grafana/") => "dashboards",
            Some(rest) if rest.starts_with("monitoring/") => "monitoring",
            Some(_) if matches!(self.access, Access::Member | Access::Routing) => "clients",
            Some(_) => "administration",
        }
    }

    /// The roles that are enough; none: nobody is asked.
    pub(super) fn roles(&self) -> Vec<&'static str> {
        let need = match self.access {
            Access::Public => return Vec::new(),
            Access::Member => Permission::Member,
            Access::Routing => Permission::Routing,
            Access::Data if self.method != "GET" => Permission::Write,
            Access::Data | Access::Scrape => Permission::Read,
        };
        Role::ALL.into_iter().filter(|role| need.is_granted_to(*role)).map(Role::name).collect()
    }
}

/// Everything that can be done; HEAD goes without saying where there is GET.
pub(super) fn operations() -> Vec<Operation> {
    let mut found = Vec::new();
    for row in rows() {
        let route = row.route;
        for method in
            [Method::GET, Method::POST, Method::DELETE].into_iter().filter(|method| route.has(method))
        {
            let name = match method {
                Method::GET => "GET",
                Method::POST => "POST",
                _ => "DELETE",
            };
            found.push(Operation {
                id: operation(route.name, &method),
                method: name,
                path: row.pattern.replace(":[^/]*}", "}"),
                parameters: route.parameters,
                access: route.access,
            });
        }
    }
    found
}

/// One route: a path, what can be done there, and who may.
pub(super) struct Route {
    route: RouteSpec,
    /// Query parameters that are not known are refused.
    is_strict: bool,
    pattern: String,
    resource: Resource,
}

/// What requests can find out about their route.
#[derive(Clone, Copy)]
struct RouteSpec {
    name: &'static str,
    access: Access,
    /// The query parameters that it knows.
    parameters: &'static [&'static str],
    gets: bool,
    posts: bool,
    deletes: bool,
}

impl RouteSpec {
    /// As the header `Allow` has them.
    fn methods(&self) -> &'static str {
        match (self.gets, self.posts, self.deletes) {
            (true, false, false) => "GET, HEAD",
            (true, true, false) => "GET, HEAD, POST",
            (true, false, true) => "GET, HEAD, DELETE",
            (true, true, true) => "GET, HEAD, POST, DELETE",
            (false, true, false) => "POST",
            (false, false, true) => "DELETE",
            (false, true, true) => "POST, DELETE",
            (false, false, false) => "",
        }
    }

    fn has(&self, method: &Method) -> bool {
        self.methods().split(", ").any(|one| one == method.as_str())
    }
}

impl Route {
    fn new(name: &'static str, pattern: &str, access: Access) -> Self {
        let route = RouteSpec { name, access, parameters: &[], gets: false, posts: false, deletes: false };
        Route { route, is_strict: true, pattern: pattern.to_owned(), resource: web::resource(pattern) }
    }

    /// It knows these query parameters.
    fn query(mut self, parameters: &'static [&'static str]) -> Self {
        self.route.parameters = parameters;
        self
    }

    /// For probes and scrapers, which are configured with parameters of their own and change nothing: none is refused.
    fn any_query(mut self) -> Self {
        self.is_strict = false;
        self
    }

    fn get<F, Arguments>(mut self, handler: F) -> Self
    where
        F: Handler<Arguments>,
        Arguments: FromRequest + 'static,
        F::Output: Responder + 'static,
    {
        self.route.gets = true;
        self.resource = self.resource.route(web::get().to(handler.clone())).route(web::head().to(handler));
        self
    }

    fn post<F, Arguments>(mut self, handler: F) -> Self
    where
        F: Handler<Arguments>,
        Arguments: FromRequest + 'static,
        F::Output: Responder + 'static,
    {
        self.route.posts = true;
        self.resource = self.resource.route(web::post().to(handler));
        self
    }

    fn delete<F, Arguments>(mut self, handler: F) -> Self
    where
        F: Handler<Arguments>,
        Arguments: FromRequest + 'static,
        F::Output: Responder + 'static,
    {
        self.route.deletes = true;
        self.resource = self.resource.route(web::delete().to(handler));
        self
    }

    /// Puts the guard around the whole resource, so that no handler can forget it.
    fn add_to(self, config: &mut ServiceConfig) {
        let methods = self.route.methods();
        let other_methods = move || async move { Err::<String, _>(ApiError::method_not_allowed(methods)) };
        let resource = self.resource.app_data(self.route).default_service(web::to(other_methods));
        if self.is_strict {
            config.service(resource.wrap(from_fn(guard::<true, _>)));
        } else {
            config.service(resource.wrap(from_fn(guard::<false, _>)));
        }
    }
}

/// The name of the route that took the request, for metrics: never a path, which clients make up.
pub(super) fn name_of(request: &HttpRequest) -> &'static str {
    request.app_data::<RouteSpec>().map_or(UNKNOWN, |route| route.name)
}

/// The query parameters that the route of this request knows.
pub(super) fn parameters_of(request: &HttpRequest) -> &'static [&'static str] {
    request.app_data::<RouteSpec>().map_or(&[], |route| route.parameters)
}

/// Asks who calls, refuses before the handler runs what the route does not know, and keeps the audit trail. Heartbeats have a way of their own
/// (see `heartbeat`).
async fn guard<const STRICT: bool, B: MessageBody + 'static>(
    mut request: ServiceRequest,
    next: Next<B>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let route = request.request().app_data::<RouteSpec>().copied();
    // Another method is refused as that, whoever sends it and whatever its query.
    let Some(RouteSpec { name, access, .. }) = route.filter(|route| route.has(request.method())) else {
        return Ok(next.call(request).await?.map_into_left_body());
    };
    let Some(state) = request.app_data::<Data<AppState>>().cloned() else {
        let error = ApiError::internal("there is nobody who could say who may do what");
        return Ok(request.error_response(error).map_into_right_body());
    };
    let is_audited = access.is_mutation(request.method());
    let begin = |request: &ServiceRequest, caller: &Caller| {
        is_audited.then(|| AuditGuard::start(operation(name, request.method()), request, caller, &state))
    };
    let caller = match access::authorize(access, &request, &state).await {
        Ok(caller) => caller,
        Err(refused) => {
            if refused.should_audit
                && let Some(auditing) = begin(&request, &refused.caller)
            {
                Box::pin(auditing.finish_with_error(&refused.error)).await;
            }
            return Ok(request.error_response(refused.error).map_into_right_body());
        }
    };
    let auditing = begin(&request, &caller);
    if STRICT && let Err(error) = Query::of(request.request()) {
        if let Some(auditing) = auditing {
            Box::pin(auditing.finish_with_error(&error)).await;
        }
        return Ok(request.error_response(error).map_into_right_body());
    }
    request.extensions_mut().insert(caller);
    let Some(auditing) = auditing else { return Ok(next.call(request).await?.map_into_left_body()) };
    if let Err(error) = Box::pin(body::buffer(&mut request)).await {
        Box::pin(auditing.finish_with_error(&error)).await;
        return Ok(request.error_response(error).map_into_right_body());
    }
    match change(request, next, auditing).await {
        Ok(response) => Ok(response?.map_into_left_body()),
        Err(ended) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
        Err(_) => Err(ApiError::internal("the process ends").into()),
    }
}

/// Carries a mutation out, in a task of its own: a caller that hangs up stops neither the change nor what the trail is told of it.
fn change<B: MessageBody + 'static>(
    request: ServiceRequest,
    next: Next<B>,
    auditing: AuditGuard,
) -> JoinHandle<Result<ServiceResponse<B>, Error>> {
    let change = async move {
        let response = next.call(request).await?;
        auditing.finish_with_response(&response).await;
        Ok(response)
    };
    actix_rt::spawn(change.in_current_span())
}

/// What a request does, by name: where one route does several things, each has its own.
fn operation(route: &'static str, method: &Method) -> &'static str {
    match (route, method) {
        ("group", &Method::POST) => "create_group",
        ("group", &Method::DELETE) => "delete_group",
        _ => route,
    }
}

async fn no_route() -> Result<String, ApiError> {
    Err(ApiError::no_route())
}
