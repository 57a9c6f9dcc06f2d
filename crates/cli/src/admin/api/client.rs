//! HTTP client that fails over to the next coordinator if one is unreachable or shutting down.

use std::io::{self, IsTerminal};
use std::time::Duration;

use futures_util::future::join_all;
use percent_encoding::percent_decode_str;
use reqwest::{Method, RequestBuilder, StatusCode};
use rsc_client::connection::{Connection, ConnectionOptions, CoordinatorSettings};
use rsc_client::http::{Decoded, Probe, TransportError, client_builder, decode, resolve};
use rsc_client::{SettingProblem, StartError};
use rsc_process::connection::command;
use rsc_protocol::auth::{LoginRequest, LoginResponse, LogoutResponse, SessionResponse};
use rsc_protocol::instance::{GroupList, Health};
use rsc_protocol::{ErrorCode, shell_quote};
use serde::de::DeserializeOwned;
use serde_json::Value;
use url::Url;

use super::session::{self, Session, address};
use crate::admin::args::ServerArguments;
use crate::admin::error::{CommandError, CommandResult, Exit};
use crate::admin::prompt::prompt_password;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const PAGE_SIZE: usize = 1_000;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Long, because shards are created sequentially and mutations are never retried.
const MUTATION_TIMEOUT: Duration = Duration::from_mins(2);
/// Allows for slow password hashing.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Must exceed the 2 s that `/readyz` waits for the store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Short enough for a container's health check, which does not depend on the report.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(4);
const UNREACHABLE_HINT: &str = "check --coordinator, and then Redis with rsc doctor: a load balancer or \
                                Service may remove coordinators that cannot reach Redis";

#[derive(Clone)]
enum Credentials {
    Anonymous,
    /// A login, whose body carries the user name and password.
    InBody,
    Token(String),
    Stored(Box<Session>),
    Basic {
        user: String,
        password: String,
    },
}

struct Coordinator {
    url: Url,
    credentials: Credentials,
}

/// A client for one or more coordinator instances.
pub(crate) struct Client {
    http: reqwest::Client,
    coordinators: Vec<Coordinator>,
}

/// The body of a successful response.
pub(crate) struct ResponseBody<T> {
    pub(crate) value: T,
    /// The JSON as it was sent, for `--output json`.
    pub(crate) text: String,
}

/// Why a request to one coordinator failed.
enum Failure {
    /// The request had no effect, so any request may be sent to the next coordinator.
    Unavailable(String),
    /// The request may have been applied, so only a read may be sent to the next coordinator.
    OutcomeUnknown(String),
    /// The coordinator returned an error.
    Rejected(CommandError),
    /// The request has succeeded, but the body is not what this version expects.
    Unreadable(CommandError),
}

/// Whether a request may be repeated after an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Safe,
    Unsafe,
}

impl Client {
    /// Creates a client without connecting. May prompt for a password.
    ///
    /// Flags take precedence over credentials in a URL, and those over a stored token.
    pub(crate) fn new(arguments: &ServerArguments) -> CommandResult<Self> {
        let settings = resolve_or_prompt(arguments)?;
        let http = http_client(&settings)?;
        let explicit = explicit_credentials(&settings.credentials);
        let mut coordinators = Vec::new();
        for url in &settings.urls {
            let credentials = match explicit.clone().or_else(|| url_credentials(url)) {
                Some(credentials) => credentials,
                None => stored_credentials(url)?,
            };
            if url.scheme() == "http" && matches!(credentials, Credentials::Stored(_)) {
                settings.check_before_sending_secret()?;
            }
            coordinators.push(Coordinator::new(url.clone(), credentials));
        }
        Ok(Client { http, coordinators })
    }

    /// Creates a client for [`log_in`](Self::log_in) and [`log_out`](Self::log_out).
    ///
    /// It ignores any other credentials.
    pub(crate) fn for_login(settings: CoordinatorSettings) -> CommandResult<Self> {
        let http = http_client(&settings)?;
        let coordinators = settings.urls.into_iter().map(|url| Coordinator::new(url, Credentials::InBody));
        Ok(Client { http, coordinators: coordinators.collect() })
    }

    /// Returns the address of each coordinator, without credentials.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = String> {
        self.coordinators.iter().map(Coordinator::address)
    }

    /// Returns the user name, if the credentials include one.
    pub(crate) fn user(&self) -> Option<&str> {
        self.coordinators.iter().find_map(|coordinator| match &coordinator.credentials {
            Credentials::Basic { user, .. } => Some(user.as_str()),
            Credentials::Stored(session) => Some(session.user.as_str()),
            Credentials::Anonymous | Credentials::InBody | Credentials::Token(_) => None,
        })
    }

    /// Sends a `GET` request and parses the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, path: &[&str]) -> CommandResult<T> {
        Ok(self.get(path, &[]).await?.value)
    }

    /// Fetches all pages of the group list, optionally for one stream.
    pub(crate) async fn groups(&self, stream: Option<&str>) -> CommandResult<GroupList> {
        let mut list = GroupList::default();
        loop {
            let mut query = vec![("limit", PAGE_SIZE.to_string())];
            query.extend(stream.map(|stream| ("stream", stream.to_owned())));
            query.extend(list.next.take().map(|next| ("after", next)));
            let page: GroupList = self.get(&["monitoring", "groups"], &query).await?.value;
            list.groups.extend(page.groups);
            list.missing.extend(page.missing);
            list.memory_problems = page.memory_problems;
            list.next = page.next;
            if list.next.is_none() {
                break;
            }
        }
        list.groups.retain(|group| stream.is_none_or(|stream| group.stream_prefix == stream));
        list.sort();
        Ok(list)
    }

    /// Fetches the names of a stream's groups. Fails if there are none.
    pub(crate) async fn group_names(&self, stream: &str) -> CommandResult<Vec<String>> {
        let groups = self.groups(Some(stream)).await?.groups;
        if groups.is_empty() {
            let message = format!("STREAM_NOT_FOUND: no group exists on stream {stream:?}: see rsc groups");
            return Err(CommandError::new(Exit::NotFound, message));
        }
        Ok(groups.into_iter().map(|group| group.consumer_group).collect())
    }

    /// Sends a `GET` request to `path` under `/coord/v1`.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> CommandResult<ResponseBody<T>> {
        self.request(path, query, Repeat::Safe, |url| self.http.get(url).timeout(READ_TIMEOUT)).await
    }

    /// Sends a mutation. Fails over only if the request certainly had no effect.
    pub(crate) async fn mutate<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        body: &Value,
    ) -> CommandResult<ResponseBody<T>> {
        let build = |url| self.http.request(method.clone(), url).json(body).timeout(MUTATION_TIMEOUT);
        self.request(path, &[], Repeat::Unsafe, build).await
    }

    /// Exchanges a user name and password for a token.
    pub(crate) async fn log_in(&self, request: &LoginRequest) -> CommandResult<LoginResponse> {
        let build = |url| self.http.post(url).json(request).timeout(LOGIN_TIMEOUT);
        Ok(self.request(&["auth", "login"], &[], Repeat::Safe, build).await?.value)
    }

    /// Revokes `token` at the coordinator with this position.
    pub(crate) async fn log_out(&self, position: usize, token: &str) -> CommandResult {
        let coordinator = &self.coordinators[position];
        let url = api_url(&coordinator.url, &["auth", "logout"], &[])?;
        let request = self.http.post(url).bearer_auth(token).timeout(READ_TIMEOUT);
        match self.call::<LogoutResponse>(coordinator, request).await {
            Ok(_) => Ok(()),
            Err(Failure::Unavailable(reason) | Failure::OutcomeUnknown(reason)) => {
                Err(CommandError::new(Exit::Unreachable, reason))
            }
            Err(Failure::Rejected(error) | Failure::Unreadable(error)) => Err(error),
        }
    }

    /// Sends a request to each coordinator in turn, until one is available.
    async fn request<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        repeat: Repeat,
        build: impl Fn(Url) -> RequestBuilder,
    ) -> CommandResult<ResponseBody<T>> {
        let mut unavailable = Vec::new();
        let mut unreadable = None;
        for coordinator in &self.coordinators {
            let request = build(api_url(&coordinator.url, path, query)?);
            match self.call(coordinator, request).await {
                Ok(body) => return Ok(body),
                Err(Failure::Unreadable(error)) if repeat == Repeat::Unsafe => {
                    return Err(
                        error.with_hint("the coordinator has accepted the request, so do not repeat it")
                    );
                }
                // During an upgrade, the next coordinator may have this command's version.
                Err(Failure::Unreadable(error)) => unreadable = Some(error),
                Err(Failure::OutcomeUnknown(reason)) if repeat == Repeat::Unsafe => {
                    return Err(outcome_unknown(&reason));
                }
                Err(Failure::Unavailable(reason) | Failure::OutcomeUnknown(reason)) => {
                    unavailable.push(reason)
                }
                Err(Failure::Rejected(error)) if error.code == Some(ErrorCode::CoordinatorTerminating) => {
                    unavailable.push(format!("{}: {error}", coordinator.address()));
                }
                Err(Failure::Rejected(error)) => return Err(coordinator.with_login_hint(error)),
            }
        }
        Err(unreadable.unwrap_or_else(|| all_unavailable(&unavailable)))
    }

    /// Requests a probe such as `readyz` from every coordinator. Returns the results by address.
    pub(crate) async fn probe(&self, name: &str) -> Vec<(String, CommandResult)> {
        let probes = self.coordinators.iter().map(|coordinator| self.probe_one(coordinator, name));
        self.addresses().zip(join_all(probes).await).collect()
    }

    /// Requests the health report of the coordinator with this position.
    ///
    /// The inner error says why the coordinator has sent none. The outer one means that it is unreadable.
    pub(crate) async fn health(&self, position: usize) -> CommandResult<Result<Health, String>> {
        let coordinator = &self.coordinators[position];
        let url = api_url(&coordinator.url, &["monitoring", "health"], &[])?;
        match self.call(coordinator, self.http.get(url).timeout(HEALTH_TIMEOUT)).await {
            Ok(body) => Ok(Ok(body.value)),
            Err(Failure::Unavailable(reason) | Failure::OutcomeUnknown(reason)) => Ok(Err(reason)),
            Err(Failure::Rejected(error)) => Ok(Err(coordinator.with_login_hint(error).message)),
            Err(Failure::Unreadable(error)) => Err(error),
        }
    }

    async fn probe_one(&self, coordinator: &Coordinator, name: &str) -> CommandResult {
        let to_error = |failure| match failure {
            Failure::Unavailable(reason) | Failure::OutcomeUnknown(reason) => {
                CommandError::new(Exit::Unreachable, reason).with_hint(UNREACHABLE_HINT)
            }
            Failure::Rejected(error) => {
                CommandError::new(error.exit, format!("{}: {error}", coordinator.address()))
            }
            Failure::Unreadable(error) => error,
        };
        let request = self.http.get(url_with_path(&coordinator.url, &[name])).timeout(PROBE_TIMEOUT);
        self.call::<Probe>(coordinator, request).await.map_err(to_error)?;
        // Many servers answer a probe with `{"status": "UP"}`.
        self.identify(coordinator).await.map_err(to_error)
    }

    /// Sends an authenticated request whose response is one JSON document.
    async fn call<T: DeserializeOwned>(
        &self,
        coordinator: &Coordinator,
        request: RequestBuilder,
    ) -> Result<ResponseBody<T>, Failure> {
        let (status, decoded) = coordinator.send(request).await?;
        match decoded {
            Decoded::Success { body, text } => Ok(ResponseBody { value: body, text }),
            Decoded::Error(response) => {
                Err(Failure::Rejected(CommandError::from_response(status.as_u16(), &response)))
            }
            Decoded::NotCoordinator { reason } => {
                if status.is_success() && self.identify(coordinator).await.is_ok() {
                    return Err(coordinator.unreadable_response(&reason));
                }
                Err(coordinator.foreign_response(status, &reason))
            }
        }
    }

    /// Checks that the server is a coordinator, of any version.
    ///
    /// This route does not use the store, and a rejection identifies a coordinator as well as a success does.
    async fn identify(&self, coordinator: &Coordinator) -> Result<(), Failure> {
        let url = api_url(&coordinator.url, &["monitoring", "session"], &[]).map_err(Failure::Rejected)?;
        match coordinator.send::<SessionResponse>(self.http.get(url).timeout(PROBE_TIMEOUT)).await? {
            (_, Decoded::Success { .. } | Decoded::Error(_)) => Ok(()),
            (status, Decoded::NotCoordinator { reason }) => {
                Err(coordinator.foreign_response(status, &reason))
            }
        }
    }
}

impl Coordinator {
    fn new(mut url: Url, credentials: Credentials) -> Self {
        // reqwest would send credentials in the URL as a second `Authorization` header. These calls
        // fail only for a URL without a host.
        let _ = url.set_username("");
        let _ = url.set_password(None);
        Coordinator { url, credentials }
    }

    fn address(&self) -> String {
        address(&self.url)
    }

    fn authorize(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.credentials {
            Credentials::Anonymous | Credentials::InBody => request,
            Credentials::Token(token) => request.bearer_auth(token),
            Credentials::Stored(session) => request.bearer_auth(&session.access_token),
            Credentials::Basic { user, password } => request.basic_auth(user, Some(password)),
        }
    }

    async fn send<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
    ) -> Result<(StatusCode, Decoded<T>), Failure> {
        // A lookup can take longer than the request may.
        resolve(&self.url)
            .await
            .map_err(|error| Failure::Unavailable(format!("{}: {error}", self.address())))?;
        let response = self.authorize(request).send().await.map_err(|error| self.transport_failure(error))?;
        let status = response.status();
        let decoded = decode(response).await.map_err(|error| self.transport_failure(error))?;
        Ok((status, decoded))
    }

    fn foreign_response(&self, status: StatusCode, reason: &str) -> Failure {
        let reason = format!(
            "{}: the response is not from a coordinator (HTTP status {}, {reason})",
            self.address(),
            status.as_u16()
        );
        // A proxy may have forwarded the request, unless its status says that it did not.
        let was_refused =
            status.is_redirection() || status.is_client_error() || status == StatusCode::SERVICE_UNAVAILABLE;
        if was_refused { Failure::Unavailable(reason) } else { Failure::OutcomeUnknown(reason) }
    }

    fn unreadable_response(&self, reason: &str) -> Failure {
        let version = env!("CARGO_PKG_VERSION");
        let address = self.address();
        let message = format!("rsc {version} cannot read the response of coordinator {address} ({reason})");
        Failure::Unreadable(
            CommandError::failed(message).with_hint("use the rsc of the coordinator's version"),
        )
    }

    fn transport_failure(&self, error: reqwest::Error) -> Failure {
        let error = TransportError::from(error).with_trust_settings("--coordinator-ca-file".into());
        if error.inner().is_builder() {
            return Failure::Rejected(CommandError::usage(format!("failed to build the request: {error}")));
        }
        let reason = format!("{}: {error}", self.address());
        if error.inner().is_connect() {
            Failure::Unavailable(reason)
        } else {
            Failure::OutcomeUnknown(reason)
        }
    }

    /// Adds advice on logging in if `error` says that the credentials are missing or wrong.
    fn with_login_hint(&self, error: CommandError) -> CommandError {
        if error.code != Some(ErrorCode::Unauthorized) {
            return error;
        }
        let run = format!("run rsc login --coordinator {}", shell_quote(&self.address()));
        let hint = match &self.credentials {
            Credentials::InBody => return error,
            Credentials::Anonymous => run,
            Credentials::Token(_) => format!("the token from --token or RSC_TOKEN was rejected: {run}"),
            Credentials::Stored(session) => format!(
                "the stored token for {:?} (valid until {}) was rejected: {run}",
                session.user, session.expires_at
            ),
            Credentials::Basic { user, .. } => format!("wrong user name or password for {user:?}"),
        };
        error.with_hint(&hint)
    }
}

/// Resolves the flags and variables. On a terminal, asks for a password that they lack.
fn resolve_or_prompt(arguments: &ServerArguments) -> CommandResult<CoordinatorSettings> {
    let options = ConnectionOptions { user: arguments.user.clone(), ..arguments.coordinator.options() };
    let mut connection = Connection { options, caller: command(None) };
    match connection.resolve_coordinator() {
        Err(StartError::Connection { problem: SettingProblem::NoPassword { user, .. }, .. })
            if io::stdin().is_terminal() =>
        {
            let password = prompt_password(&user)?;
            connection.options.credentials = Some(rsc_client::Credentials::login(user, password));
            Ok(connection.resolve_coordinator()?)
        }
        resolved => Ok(resolved?),
    }
}

fn http_client(settings: &CoordinatorSettings) -> CommandResult<reqwest::Client> {
    client_builder(&settings.urls, settings.ca_file.as_deref())
        .map_err(|error| settings.ca_file_error(error))?
        .connect_timeout(CONNECT_TIMEOUT)
        // Never reuse connections: a stale one would make a mutation's outcome unknown.
        .pool_max_idle_per_host(0)
        .user_agent(concat!("rsc/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|error| {
            CommandError::failed(format!("failed to create the HTTP client: {}", TransportError::from(error)))
        })
}

/// Builds a URL under `/coord/v1`, percent-encoding each path segment.
fn api_url(base: &Url, path: &[&str], query: &[(&str, String)]) -> CommandResult<Url> {
    if let Some(name) = path.iter().find(|name| matches!(**name, "." | ".." | "")) {
        return Err(CommandError::usage(format!("{name:?} is not a valid URL path segment")));
    }
    let mut url = url_with_path(base, &[&["coord", "v1"], path].concat());
    if !query.is_empty() {
        url.query_pairs_mut().extend_pairs(query);
    }
    Ok(url)
}

/// Appends `path` to `base`, without the query of `base`.
fn url_with_path(base: &Url, path: &[&str]) -> Url {
    let mut url = base.clone();
    url.set_query(None);
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.pop_if_empty().extend(path);
    }
    url
}

/// Loads the token that `rsc login` stored for `url`, if any.
fn stored_credentials(url: &Url) -> CommandResult<Credentials> {
    Ok(match session::load(&address(url))? {
        Some(session) => Credentials::Stored(Box::new(session)),
        None => Credentials::Anonymous,
    })
}

/// Extracts `user:password@` credentials.
fn url_credentials(url: &Url) -> Option<Credentials> {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let user = decoded(url.username());
    (!user.is_empty())
        .then(|| Credentials::Basic { user, password: url.password().map(decoded).unwrap_or_default() })
}

/// Converts the credentials from a flag or a variable. A short command does not log in for a token.
fn explicit_credentials(credentials: &rsc_client::Credentials) -> Option<Credentials> {
    if let Some((user, password)) = credentials.as_login() {
        return Some(Credentials::Basic { user: user.to_owned(), password: password.to_owned() });
    }
    credentials.as_token().map(|token| Credentials::Token(token.to_owned()))
}

fn all_unavailable(unavailable: &[String]) -> CommandError {
    let message = format!("no coordinator is available: {}", unavailable.join("; "));
    CommandError::new(Exit::Unreachable, message).with_hint(UNREACHABLE_HINT)
}

fn outcome_unknown(cause: &str) -> CommandError {
    let message =
        format!("{cause}; the change may have been applied: check rsc audit or rsc events before retrying");
    CommandError::new(Exit::Unreachable, message)
}

/// Returns the segments of `/monitoring/streams/{stream}/groups/{group}`, followed by `rest`.
pub(crate) fn monitoring_path<'a>(stream: &'a str, group: &'a str, rest: &[&'a str]) -> Vec<&'a str> {
    let mut path = vec!["monitoring", "streams", stream, "groups", group];
    path.extend(rest);
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_path_segments() {
        let base = Url::parse("http://host:1/rsc/").unwrap();
        let url =
            api_url(&base, &["streams", "a/b?c", "groups", "ü %"], &[("before", "1-0".to_owned())]).unwrap();
        assert_eq!(
            url.as_str(),
            "http://host:1/rsc/coord/v1/streams/a%2Fb%3Fc/groups/%C3%BC%20%25?before=1-0"
        );
        for name in ["", ".", ".."] {
            assert_eq!(api_url(&base, &["streams", name], &[]).unwrap_err().exit, Exit::Usage);
        }
    }
}
