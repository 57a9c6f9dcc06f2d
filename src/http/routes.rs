//! The route table.

use actix_web::http::Method;
use actix_web::middleware::from_fn;
use actix_web::web::{self, Data, ServiceConfig};
use actix_web::{FromRequest, Handler, HttpResponse, Resource, Responder};
use rsc_protocol::controls::{CancelSeekRequest, PauseRequest, ResumeRequest, SeekRequest, SettingsRequest};

use super::error::ApiError;
use super::handlers::{
    audit, console, controls, groups, heartbeat, lag, login, monitoring, probes, producer_routing, resizes,
    stream_reads, streams, will,
};
use super::middleware::guard::guard;
use super::openapi::{self, ApiDocs};
use super::route_spec::{
    AUDIT, Access, ERASE, HEALTH, HEARTBEAT, HISTORY, LOGIN, LOGOUT, PENDING, REDRIVE, RouteSpec, SEARCH,
    Scope, WILL,
};

const STREAM: &str = "/coord/v1/streams/{p}";
const GROUP: &str = "/coord/v1/streams/{p}/groups/{g}";
const MONITORED: &str = "/coord/v1/monitoring/streams/{p}/groups/{g}";

/// Registers every route behind the [`guard`] middleware.
pub(super) fn configure(config: &mut ServiceConfig) {
    let mut specs = Vec::new();
    for Route { spec, resource } in table() {
        specs.push(spec.clone());
        config.service(resource.app_data(spec).wrap(from_fn(guard)));
    }
    config.app_data(Data::new(ApiDocs::new(specs)));
    config.default_service(web::to(async || HttpResponse::from_error(ApiError::no_route())));
}

pub(super) fn table() -> Vec<Route> {
    let group = |rest: &str| format!("{GROUP}{rest}");
    let monitored = |rest: &str| format!("{MONITORED}{rest}");
    let public = |name, path: &str| Route::new(name, path, Access::Public);
    let data = |name, path: &str| Route::new(name, path, Access::Data);
    let monitoring = |name, rest: &str| data(name, &format!("/coord/v1/monitoring{rest}"));
    vec![
        // Keep first: routes are matched in order, and nearly all requests are heartbeats.
        Route::new(HEARTBEAT, &group("/members/{m}/heartbeat"), Access::Member).post(heartbeat::heartbeat),
        public("livez", "/livez").any_query().get(probes::livez),
        public("readyz", "/readyz").any_query().get(probes::readyz),
        Route::new("metrics", "/metrics", Access::Scrape).any_query().get(probes::metrics),
        public("openapi", "/openapi.json").get(openapi::json),
        public("docs", "/docs").get(openapi::reference_page),
        public("root", "/").get(console::root),
        public("console", "/console").get(console::page),
        public("console_asset", "/console/{asset}").get(console::asset),
        public(LOGIN, "/coord/v1/auth/login").post(login::login),
        public(LOGOUT, "/coord/v1/auth/logout").post(login::logout),
        data("create_stream", STREAM).post(groups::create_stream).delete(streams::delete),
        data("retention", &format!("{STREAM}/retention"))
            .get(streams::retention)
            .post(streams::set_retention),
        Route::new(ERASE, &format!("{STREAM}/erase"), Access::Erase).post(streams::erase),
        data(REDRIVE, &group("/dead-letters/redrive")).open_to_keys_role().post(streams::change_dead_letters),
        data("purge_dead_letters", &group("/dead-letters/purge")).post(streams::change_dead_letters),
        Route::new("dead_letters", &monitored("/dead-letters"), Access::Messages)
            .open_to_keys_role()
            .query(&["after", "error", "exactError", "id", "key", "keyBase64", "limit"])
            .get(streams::dead_letters),
        Route::new(PENDING, &monitored("/pending"), Access::Messages)
            .open_to_keys_role()
            .query(&["key", "keyBase64"])
            .get(stream_reads::pending),
        data("retry", &group("/retry")).open_to_keys_role().post(streams::retry),
        data("skip", &group("/skip")).open_to_keys_role().post(streams::skip),
        monitoring("streams", "/streams").filtered().query(&["after", "limit"]).get(streams::list),
        data("scale_stream", &format!("{STREAM}/scale")).post(resizes::scale_stream),
        data("repair_shards", &format!("{STREAM}/repair")).post(lag::repair),
        data("scale_group", &group("/scale")).post(resizes::scale_group),
        data("migration", &group("/migrations/{id}")).get(resizes::read),
        data("roll_back", &group("/migrations/{id}/rollback")).post(resizes::roll_back),
        data("settings", &group("/settings")).get(controls::read).post(controls::change::<SettingsRequest>),
        data("pause", &group("/pause")).post(controls::change::<PauseRequest>),
        data("resume", &group("/resume")).post(controls::change::<ResumeRequest>),
        data("give_up_order", &group("/give-up-order")).post(resizes::give_up_order),
        data("seek", &group("/seek"))
            .post(controls::change::<SeekRequest>)
            .delete(controls::change::<CancelSeekRequest>),
        data("group", GROUP)
            .query(&["withPlan"])
            .get(groups::read)
            .post(groups::create)
            .delete(groups::delete),
        Route::new("stream_routing", &format!("{STREAM}/producer-routing"), Access::Routing)
            .get(producer_routing::of_stream),
        Route::new("producer_routing", &group("/producer-routing"), Access::Routing)
            .get(producer_routing::read),
        Route::new(WILL, &group("/members/{m}/will"), Access::Member).post(will::will),
        data("evict_member", &group("/members/{m}")).query(&["withPlan"]).delete(groups::evict),
        monitoring(HEALTH, "/health").filtered().get(monitoring::health),
        monitoring("session", "/session").filtered().get(login::session),
        monitoring("compatibility", "/compatibility").filtered().get(monitoring::compatibility),
        monitoring(AUDIT, "/audit")
            .filtered()
            .query(&["limit", "before", "list", "dryRuns"])
            .get(audit::read),
        monitoring("groups", "/groups")
            .filtered()
            .query(&["stream", "limit", "after", "top", "prefer"])
            .get(monitoring::groups),
        monitoring("lag", "/lag").filtered().query(&["stream", "limit"]).get(lag::list),
        data("group_lag", &monitored("/lag")).get(lag::group),
        data("lag_history", &monitored("/lag/history")).get(lag::history),
        data("group_summary", MONITORED).get(monitoring::summary),
        data("members", &monitored("/members")).get(monitoring::members),
        data("assignments", &monitored("/assignments")).get(monitoring::assignments),
        data("migrations", &monitored("/migrations")).get(resizes::list),
        data("monitored_migration", &monitored("/migrations/{id}")).get(resizes::read),
        data("ordering", &monitored("/ordering")).get(resizes::ordering),
        data("offsets", &monitored("/offsets")).get(stream_reads::offsets),
        Route::new("messages", &monitored("/shards/{i}/messages"), Access::Messages)
            .query(&["from", "to", "limit", "order", "id"])
            .get(stream_reads::messages),
        Route::new(SEARCH, &monitored("/messages"), Access::Messages)
            .query(&["key", "keyBase64", "from", "to", "limit", "states", "cursor"])
            .get(stream_reads::search),
        data(HISTORY, &monitored("/history")).query(&["limit", "before"]).get(stream_reads::history),
        data("actor", &monitored("/actor")).get(monitoring::actor),
    ]
}

/// Builds an actix resource together with the spec that describes it.
pub(super) struct Route {
    pub(super) spec: RouteSpec,
    resource: Resource,
}

impl Route {
    fn new(name: &'static str, path: &str, access: Access) -> Self {
        let scope = Scope::of_path(path);
        let spec = RouteSpec {
            name,
            path: path.to_owned(),
            methods: Vec::new(),
            access,
            scope,
            is_open_to_keys_role: false,
            query: Some(&[]),
        };
        // Match empty segments too, so that a blank name is a 400 rather than a 404.
        Route { spec, resource: web::resource(path.replace('}', ":[^/]*}")) }
    }

    /// Admits users who are limited to some streams. The handler must apply the caller's `Streams`.
    fn filtered(mut self) -> Self {
        self.spec.scope = Scope::Filtered;
        self
    }

    /// Also admits users with the `KEYS` role. The handler must call `check_selection`.
    fn open_to_keys_role(mut self) -> Self {
        self.spec.is_open_to_keys_role = true;
        self
    }

    /// Accepts these query parameters. Any other is rejected.
    fn query(mut self, parameters: &'static [&'static str]) -> Self {
        self.spec.query = Some(parameters);
        self
    }

    /// Ignores the query string. Probes and scrapers often add parameters of their own.
    fn any_query(mut self) -> Self {
        self.spec.query = None;
        self
    }

    fn get<Args: FromRequest + 'static>(self, handler: impl Handler<Args, Output: Responder>) -> Self {
        self.on(Method::GET, handler.clone()).on(Method::HEAD, handler)
    }

    fn post<Args: FromRequest + 'static>(self, handler: impl Handler<Args, Output: Responder>) -> Self {
        self.on(Method::POST, handler)
    }

    fn delete<Args: FromRequest + 'static>(self, handler: impl Handler<Args, Output: Responder>) -> Self {
        self.on(Method::DELETE, handler)
    }

    fn on<Args: FromRequest + 'static>(
        mut self,
        method: Method,
        handler: impl Handler<Args, Output: Responder>,
    ) -> Self {
        self.spec.methods.push(method.clone());
        self.resource = self.resource.route(web::method(method).to(handler));
        self
    }
}
