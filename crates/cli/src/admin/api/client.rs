//! HTTP client that fails over to the next coordinator if one is unreachable or shutting down.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use percent_encoding::percent_decode_str;
use reqwest::header::{ACCEPT, DATE};
use reqwest::{Method, RequestBuilder, Response};
use rsc_client::http::{TransportError, client_builder, parse_base_url};
use rsc_protocol::instance::GroupList;
use rsc_protocol::{ErrorBody, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::Value;
use url::Url;

use super::session::{self, Session, address};
use crate::admin::args::ServerArguments;
use crate::admin::error::{CommandError, CommandResult, Exit, is_terminating};
use crate::admin::output::shell::bash_quote;
use crate::admin::prompt::read_password;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const PAGE_SIZE: usize = 1_000;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Long, because shards are created sequentially and mutations are never retried.
const MUTATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Must exceed the 2 s that `/readyz` waits for the store.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
enum Credentials {
    Anonymous,
    Token(String),
    Stored(Box<Session>),
    Basic { user: String, password: String },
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
pub(crate) struct ResponseBody {
    pub(crate) text: String,
}

impl ResponseBody {
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> CommandResult<T> {
        serde_json::from_str(&self.text).map_err(|error| {
            CommandError::failed(format!(
                "failed to parse the response ({error}); check that the coordinator matches rsc {}",
                env!("CARGO_PKG_VERSION")
            ))
        })
    }
}

/// Outcome of sending a request to one coordinator.
enum Attempt {
    Succeeded(Response),
    /// The request had no effect, so it is safe to try another coordinator.
    Unavailable(String),
    Failed(CommandError),
}

impl Client {
    /// Creates a client without connecting. May prompt for a password.
    pub(crate) fn new(arguments: &ServerArguments) -> CommandResult<Self> {
        let urls = parse_urls(&arguments.coordinator.coordinators)?;
        let http = http_client(&urls, arguments.coordinator.coordinator_ca_file.as_deref())?;
        let explicit = explicit_credentials(arguments)?;
        let mut coordinators = Vec::new();
        for mut url in urls {
            let in_url = url_credentials(&url);
            let _ = (url.set_username(""), url.set_password(None));
            let credentials = match (&explicit, in_url) {
                (Some(explicit), _) => explicit.clone(),
                (None, Some(in_url)) => in_url,
                (None, None) => session::load(&address(&url))?
                    .map_or(Credentials::Anonymous, |session| Credentials::Stored(Box::new(session))),
            };
            coordinators.push(Coordinator { url, credentials });
        }
        Ok(Client { http, coordinators })
    }

    /// Returns the user name, if the credentials include one.
    pub(crate) fn user(&self) -> Option<&str> {
        self.coordinators.iter().find_map(|coordinator| match &coordinator.credentials {
            Credentials::Basic { user, .. } => Some(user.as_str()),
            Credentials::Stored(session) => Some(session.user.as_str()),
            Credentials::Anonymous | Credentials::Token(_) => None,
        })
    }

    /// Sends a `GET` request and parses the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, path: &[&str]) -> CommandResult<T> {
        self.get(path, &[]).await?.parse()
    }

    /// Fetches all pages of the group list, optionally for one stream.
    pub(crate) async fn groups(&self, stream: Option<&str>) -> CommandResult<GroupList> {
        let mut list = GroupList::default();
        loop {
            let mut query = vec![("limit", PAGE_SIZE.to_string())];
            query.extend(stream.map(|stream| ("stream", stream.to_owned())));
            query.extend(list.next.take().map(|next| ("after", next)));
            let page: GroupList = self.get(&["monitoring", "groups"], &query).await?.parse()?;
            list.groups.extend(page.groups);
            list.missing.extend(page.missing);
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

    pub(crate) async fn get(&self, path: &[&str], query: &[(&str, String)]) -> CommandResult<ResponseBody> {
        self.request(path, query, true, |url| self.http.get(url).timeout(READ_TIMEOUT)).await
    }

    /// Sends a mutation. Fails over only if the request certainly had no effect.
    pub(crate) async fn mutate(
        &self,
        method: Method,
        path: &[&str],
        body: &Value,
    ) -> CommandResult<ResponseBody> {
        let build = |url| self.http.request(method.clone(), url).json(body).timeout(MUTATION_TIMEOUT);
        self.request(path, &[], false, build).await
    }

    /// Sends a request to each coordinator in turn, until one is available.
    async fn request(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        is_read: bool,
        build: impl Fn(Url) -> RequestBuilder,
    ) -> CommandResult<ResponseBody> {
        let mut unavailable = Vec::new();
        for coordinator in &self.coordinators {
            let request = build(api_url(&coordinator.url, path, query)?);
            let cause = match self.send(coordinator, request, is_read).await {
                Attempt::Succeeded(response) => match response.text().await {
                    Ok(text) if text.trim_start().starts_with(['{', '[']) => {
                        return Ok(ResponseBody { text });
                    }
                    Ok(_) => not_a_coordinator(&coordinator.url),
                    Err(error) => transport_error(coordinator, error),
                },
                Attempt::Unavailable(reason) => {
                    unavailable.push(reason);
                    continue;
                }
                Attempt::Failed(error) => return Err(error),
            };
            if !is_read {
                return Err(outcome_unknown(&cause));
            }
            unavailable.push(cause);
        }
        Err(all_unavailable(&unavailable))
    }

    /// Requests a probe such as `readyz` from every coordinator. Returns the results by address.
    pub(crate) async fn probe(&self, name: &str) -> Vec<(String, CommandResult)> {
        let probe_one = async |coordinator: &Coordinator| {
            let at = address(&coordinator.url);
            let mut url = coordinator.url.clone();
            url.set_query(None);
            if let Ok(mut segments) = url.path_segments_mut() {
                segments.pop_if_empty().push(name);
            }
            let result = match self.send(coordinator, self.http.get(url).timeout(PROBE_TIMEOUT), true).await {
                // An unrelated server may respond with 200 to any path.
                Attempt::Succeeded(response) => match response.json::<Value>().await {
                    Ok(response) if response["status"] == "UP" => Ok(()),
                    _ => Err(CommandError::failed(not_a_coordinator(&coordinator.url))),
                },
                Attempt::Unavailable(reason) => Err(CommandError::new(Exit::Unreachable, reason)),
                Attempt::Failed(error) => Err(CommandError::new(error.exit, format!("{at}: {error}"))),
            };
            (at, result)
        };
        join_all(self.coordinators.iter().map(probe_one)).await
    }

    /// Returns the number of coordinators.
    pub(crate) fn count(&self) -> usize {
        self.coordinators.len()
    }

    /// Opens the event stream of coordinator `at` (modulo their number).
    ///
    /// The inner error means that this coordinator is unavailable and another may be tried.
    pub(crate) async fn subscribe(
        &self,
        at: usize,
        query: &[(&str, String)],
        last: Option<&str>,
    ) -> CommandResult<Result<EventStream, String>> {
        let coordinator = &self.coordinators[at % self.coordinators.len()];
        let url = api_url(&coordinator.url, &["monitoring", "events"], query)?;
        let mut request = self.http.get(url).header(ACCEPT, "text/event-stream");
        if let Some(last) = last {
            request = request.header("last-event-id", last);
        }
        let attempt = tokio::time::timeout(READ_TIMEOUT, self.send(coordinator, request, true)).await;
        Ok(match attempt {
            Ok(Attempt::Succeeded(response)) => {
                Ok(EventStream { address: address(&coordinator.url), date: date(&response), response })
            }
            Ok(Attempt::Unavailable(reason)) => Err(reason),
            Ok(Attempt::Failed(error)) if error.exit == Exit::Unreachable => Err(error.message),
            Ok(Attempt::Failed(error)) => return Err(error),
            Err(_) => Err(format!("{}: timed out", address(&coordinator.url))),
        })
    }

    async fn send(&self, coordinator: &Coordinator, request: RequestBuilder, is_read: bool) -> Attempt {
        let request = match &coordinator.credentials {
            Credentials::Anonymous => request,
            Credentials::Token(token) => request.bearer_auth(token),
            Credentials::Stored(session) => request.bearer_auth(&session.access_token),
            Credentials::Basic { user, password } => request.basic_auth(user, Some(password)),
        };
        let response = match request.send().await {
            Ok(response) if response.status().is_success() => return Attempt::Succeeded(response),
            Ok(response) => response,
            // Reads are idempotent, and a failed connect sent nothing.
            Err(error) if is_read || error.is_connect() => {
                return Attempt::Unavailable(transport_error(coordinator, error));
            }
            Err(error) if error.is_builder() => {
                return Attempt::Failed(CommandError::usage(format!(
                    "failed to build the request: {}",
                    TransportError::from(error)
                )));
            }
            Err(error) => return Attempt::Failed(outcome_unknown(&transport_error(coordinator, error))),
        };
        let status = response.status().as_u16();
        let body: Option<ErrorBody> =
            response.text().await.ok().and_then(|text| serde_json::from_str(&text).ok());
        let Some(body) = body.as_ref().filter(|body| !is_terminating(body)) else {
            let cause = body.map_or_else(|| format!("HTTP status {status}"), |body| body.message);
            let unavailable = format!("{}: {cause}", address(&coordinator.url));
            // A proxy that returns another server error may already have forwarded the request.
            return if is_read || status < 500 || status == 503 {
                Attempt::Unavailable(unavailable)
            } else {
                Attempt::Failed(outcome_unknown(&unavailable))
            };
        };
        let error = CommandError::from_response(status, body);
        Attempt::Failed(if status == 401 { error.with_hint(&login_hint(coordinator)) } else { error })
    }
}

/// An open server-sent event stream.
pub(crate) struct EventStream {
    pub(crate) address: String,
    pub(crate) response: Response,
    /// The coordinator's time when the stream was opened.
    pub(crate) date: Option<Timestamp>,
}

pub(crate) fn http_client(urls: &[Url], ca_file: Option<&Path>) -> CommandResult<reqwest::Client> {
    client_builder(urls, ca_file)
        .map_err(|error| CommandError::usage(format!("--coordinator-ca-file: {error}")))?
        .connect_timeout(CONNECT_TIMEOUT)
        // Never reuse connections: a stale one would make a mutation's outcome unknown.
        .pool_max_idle_per_host(0)
        .user_agent(concat!("rsc/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|error| {
            CommandError::failed(format!("failed to create the HTTP client: {}", TransportError::from(error)))
        })
}

/// Parses and validates the `--coordinator` values.
pub(crate) fn parse_urls(texts: &[String]) -> CommandResult<Vec<Url>> {
    let urls: Result<_, _> = texts.iter().map(|text| parse_base_url(text)).collect();
    urls.map_err(|error| CommandError::usage(format!("--coordinator: {error}")))
}

/// Builds a URL under `/coord/v1`, percent-encoding each path segment.
pub(crate) fn api_url(base: &Url, path: &[&str], query: &[(&str, String)]) -> CommandResult<Url> {
    let mut url = base.clone();
    if let Some(name) = path.iter().find(|name| matches!(**name, "." | ".." | "")) {
        return Err(CommandError::usage(format!("{name:?} is not a valid URL path segment")));
    }
    url.set_query(None);
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.pop_if_empty().extend(["coord", "v1"]).extend(path);
    }
    if !query.is_empty() {
        url.query_pairs_mut().extend_pairs(query);
    }
    Ok(url)
}

/// Extracts `user:password@` credentials.
fn url_credentials(url: &Url) -> Option<Credentials> {
    let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let user = decoded(url.username());
    (!user.is_empty())
        .then(|| Credentials::Basic { user, password: url.password().map(decoded).unwrap_or_default() })
}

fn explicit_credentials(arguments: &ServerArguments) -> CommandResult<Option<Credentials>> {
    let token = arguments.coordinator.token.as_deref().filter(|token| !token.is_empty());
    if let Some(user) = &arguments.user {
        if token.is_some() && arguments.coordinator.has_token_flag() {
            return Err(CommandError::usage("--user and --token cannot be used together"));
        }
        let password = read_password(user)?;
        return Ok(Some(Credentials::Basic { user: user.clone(), password }));
    }
    let Some(token) = token else { return Ok(None) };
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let reason = "--token contains whitespace or other invalid characters";
        return Err(CommandError::usage(format!("{reason}: copy it again")));
    }
    Ok(Some(Credentials::Token(token.to_owned())))
}

fn login_hint(coordinator: &Coordinator) -> String {
    let at = address(&coordinator.url);
    let run = format!("run rsc login --coordinator {}", bash_quote(&at));
    match &coordinator.credentials {
        Credentials::Anonymous => run,
        Credentials::Token(_) => format!("the token from --token or RSC_TOKEN was rejected: {run}"),
        Credentials::Stored(session) => {
            format!(
                "the stored token for {:?} (valid until {}) was rejected: {run}",
                session.user, session.expires_at
            )
        }
        Credentials::Basic { user, .. } => format!("wrong user name or password for {user:?}"),
    }
}

fn date(response: &Response) -> Option<Timestamp> {
    let text = response.headers().get(DATE)?.to_str().ok()?;
    let date = jiff::fmt::rfc2822::parse(text).ok()?;
    Some(Timestamp::from_millis(date.timestamp().as_millisecond()))
}

fn transport_error(coordinator: &Coordinator, error: reqwest::Error) -> String {
    format!("{}: {}", address(&coordinator.url), TransportError::from(error))
}

pub(crate) fn not_a_coordinator(url: &Url) -> String {
    format!("{}: the response is not from a coordinator", address(url))
}

pub(crate) fn all_unavailable(unavailable: &[String]) -> CommandError {
    let message = format!("no coordinator is available: {}; check --coordinator", unavailable.join("; "));
    CommandError::new(Exit::Unreachable, message)
}

fn outcome_unknown(cause: &str) -> CommandError {
    let message =
        format!("{cause}; the change may have been applied: check rsc audit or rsc history before retrying");
    CommandError::new(Exit::Unreachable, message)
}

/// `/monitoring/streams/{stream}/groups/{group}/…`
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

    #[test]
    fn rejects_invalid_addresses() {
        for text in ["host:8080", "ftp://host", "", "http://host/coord/v1/streams"] {
            let rejected = parse_urls(&[text.to_owned()]).unwrap_err();
            assert_eq!(rejected.exit, Exit::Usage, "{rejected}");
        }
        assert!(parse_urls(&["https://host/behind/a/proxy".to_owned()]).is_ok());
    }
}
