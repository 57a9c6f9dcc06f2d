//! The coordinator's HTTP surface, as far as clients need it: heartbeats (protocol 4) and routing (protocol 7).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use reqwest::header::{ETAG, IF_NONE_MATCH, RETRY_AFTER};
use reqwest::{RequestBuilder, Response, StatusCode};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{GroupKey, HeartbeatRequest, HeartbeatResponse};
use serde::Deserialize;
use url::Url;

use crate::error::StartError;

/// How a caller proves who it is, where the coordinator asks for that.
#[derive(Clone)]
pub(crate) enum Credentials {
    Bearer(String),
    Basic { username: String, password: String },
}

/// Where coordinators are, and how to speak to them.
#[derive(Clone, Default)]
pub(crate) struct CoordinatorSettings {
    pub(crate) urls: Vec<String>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) ca_file: Option<PathBuf>,
}

/// One or several instances of the coordinator; the next one is tried after a failure.
#[derive(Clone)]
pub(crate) struct CoordinatorClient {
    client: reqwest::Client,
    bases: Arc<[Url]>,
    credentials: Option<Credentials>,
    at: Arc<AtomicUsize>,
}

/// Why a call was not answered as it should be.
#[derive(Clone, Debug)]
pub(crate) struct RequestError {
    /// What happened, for people.
    pub(crate) what: String,
    /// When the coordinator wants to be asked again (`Retry-After`).
    pub(crate) retry_after: Option<Duration>,
    /// The call will not do better before a person has changed something.
    pub(crate) is_permanent: bool,
    /// `errorCode` of a refusal, or its HTTP status; empty without an answer.
    pub(crate) code: String,
}

/// What a request for routing was answered with.
#[derive(Clone, Debug)]
pub(crate) enum RoutingResponse {
    Fresh { routing: Box<ProducerRouting>, etag: Option<String> },
    Unchanged,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ErrorBody {
    error_code: String,
    message: String,
}

impl CoordinatorClient {
    /// Nothing is connected yet.
    pub(crate) fn new(settings: &CoordinatorSettings, group: &GroupKey) -> Result<Self, StartError> {
        check_segment("stream", group.stream_prefix())?;
        check_segment("group", group.consumer_group())?;
        if let Some(Credentials::Bearer(token)) = &settings.credentials {
            check_token(token)?;
        }
        if settings.urls.is_empty() {
            return Err(StartError::invalid_setting("coordinator", "names no coordinator: give its URL"));
        }
        let bases = settings.urls.iter().map(|url| base(url)).collect::<Result<Vec<_>, _>>()?;
        let needs_tls = bases.iter().any(|base| base.scheme() == "https");
        let client = builder(needs_tls, settings)?
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("redis-stream-coordinator-client/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| StartError::invalid_setting("coordinator", &error.to_string()))?;
        // Clients of one process begin with the first; a fleet spreads by itself when one fails.
        let at = Arc::default();
        Ok(CoordinatorClient { client, bases: bases.into(), credentials: settings.credentials.clone(), at })
    }

    /// Sends one heartbeat.
    pub(crate) async fn heartbeat(
        &self,
        group: &GroupKey,
        request: &HeartbeatRequest,
        timeout: Duration,
    ) -> Result<HeartbeatResponse, RequestError> {
        let path = ["members", request.member_id.as_str(), "heartbeat"];
        let (at, url) = self.url(group, &path);
        let call = self.client.post(url).json(request).timeout(timeout);
        let response = self.call(at, call).await?;
        match response.status() {
            StatusCode::OK => response.json().await.map_err(|error| self.broken(at, &error)),
            _ => Err(self.refused(at, response).await),
        }
    }

    /// Asks for routing; `tag` is the `ETag` of what is known.
    pub(crate) async fn routing(
        &self,
        group: &GroupKey,
        etag: Option<&str>,
        timeout: Duration,
    ) -> Result<RoutingResponse, RequestError> {
        let (at, url) = self.url(group, &["producer-routing"]);
        let mut call = self.client.get(url).timeout(timeout);
        if let Some(etag) = etag {
            call = call.header(IF_NONE_MATCH, etag);
        }
        let response = self.call(at, call).await?;
        match response.status() {
            StatusCode::NOT_MODIFIED if etag.is_some() => Ok(RoutingResponse::Unchanged),
            StatusCode::OK => {
                let etag =
                    response.headers().get(ETAG).and_then(|etag| etag.to_str().ok()).map(str::to_owned);
                let routing = response.json().await.map_err(|error| self.broken(at, &error))?;
                Ok(RoutingResponse::Fresh { routing: Box::new(routing), etag })
            }
            _ => Err(self.refused(at, response).await),
        }
    }

    async fn call(&self, at: usize, call: RequestBuilder) -> Result<Response, RequestError> {
        let call = match &self.credentials {
            None => call,
            Some(Credentials::Bearer(token)) => call.bearer_auth(token),
            Some(Credentials::Basic { username, password }) => call.basic_auth(username, Some(password)),
        };
        call.send().await.map_err(|error| self.broken(at, &error))
    }

    fn url(&self, group: &GroupKey, rest: &[&str]) -> (usize, Url) {
        let at = self.at.load(Ordering::Relaxed) % self.bases.len();
        let mut url = self.bases[at].clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(["coord", "v1", "streams", group.stream_prefix(), "groups"]);
            segments.push(group.consumer_group()).extend(rest);
        }
        (at, url)
    }

    /// The next call goes to the next instance.
    fn move_on(&self, from: usize) {
        let next = (from + 1) % self.bases.len();
        let _ = self.at.compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn broken(&self, at: usize, error: &reqwest::Error) -> RequestError {
        self.move_on(at);
        let base = &self.bases[at];
        let reason = if error.is_timeout() { "no answer in time".to_owned() } else { causes(error) };
        let what =
            format!("the coordinator at {} did not answer: {reason}{}", shown(base), hint(base, &reason));
        RequestError { what, retry_after: None, is_permanent: false, code: String::new() }
    }

    async fn refused(&self, at: usize, response: Response) -> RequestError {
        let status = response.status();
        let retry_after = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|seconds| seconds.to_str().ok())
            .and_then(|seconds| seconds.parse().ok())
            .map(Duration::from_secs);
        let body: ErrorBody = response.json().await.unwrap_or_default();
        if status.is_server_error() {
            self.move_on(at);
        }
        let code = if body.error_code.is_empty() { status.to_string() } else { body.error_code };
        let base = shown(&self.bases[at]);
        let what = format!("the coordinator at {base} refused: {code}: {}{}", body.message, remedy(&code));
        let is_permanent = status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
        RequestError { what, retry_after, is_permanent, code }
    }
}

/// What to do about a refusal, where the client's side or the operator's can do something.
fn remedy(code: &str) -> &'static str {
    match code {
        "UNAUTHORIZED" => ": give the client a token or a user and password that are valid",
        "FORBIDDEN" => ": give the client's user the right role",
        "GROUP_METADATA_MISSING" | "GROUP_METADATA_CORRUPT" => {
            ": ask whoever runs the coordinator: rsc doctor"
        }
        _ => "",
    }
}

/// What may be behind a failure that says nothing about it.
fn hint(base: &Url, reason: &str) -> &'static str {
    match base.scheme() {
        // What comes back from a server that speaks TLS is no HTTP.
        "http" if reason.contains("HTTP") => ": if it speaks TLS there, write https://",
        "https" if reason.contains("InvalidContentType") => ": it does not speak TLS there; write http://",
        "https" if reason.contains("UnknownIssuer") => {
            ": name the authority that signed its certificate: coordinator_ca_file, --coordinator-ca-file"
        }
        _ => "",
    }
}

#[cfg(feature = "https")]
fn builder(needs_tls: bool, settings: &CoordinatorSettings) -> Result<reqwest::ClientBuilder, StartError> {
    use rsc_redis::Trust;

    let trust = match &settings.ca_file {
        _ if !needs_tls => Trust::None,
        None => Trust::System,
        Some(path) => Trust::File(path),
    };
    let config = rsc_redis::client_config(trust)
        .map_err(|reason| StartError::invalid_setting("coordinator_ca_file", &reason.to_string()))?;
    Ok(reqwest::Client::builder().tls_backend_preconfigured(config))
}

#[cfg(not(feature = "https"))]
fn builder(needs_tls: bool, settings: &CoordinatorSettings) -> Result<reqwest::ClientBuilder, StartError> {
    if needs_tls || settings.ca_file.is_some() {
        let why = "https:// needs the feature \"https\" of the crate redis-stream-coordinator-client";
        return Err(StartError::settings("coordinator", why));
    }
    Ok(reqwest::Client::builder())
}

fn base(text: &str) -> Result<Url, StartError> {
    let wrong = |reason: &str| StartError::invalid_setting("coordinator", &format!("{text:?} {reason}"));
    let url =
        Url::parse(text).map_err(|error| wrong(&format!("is no URL ({error}); write http://host:8080")))?;
    if !matches!(url.scheme(), "http" | "https") || url.cannot_be_a_base() {
        return Err(wrong("is neither http:// nor https://"));
    }
    if let Some((before, _)) = shown(&url).split_once("/coord/v1") {
        let reason = "is inside the API, whose paths are added by the client";
        return Err(StartError::invalid_setting(
            "coordinator",
            &format!("{:?} {reason}: write {before}", shown(&url)),
        ));
    }
    Ok(url)
}

/// Refuses a token that no request could carry.
fn check_token(token: &str) -> Result<(), StartError> {
    let is_fine = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let reason = "is empty, or has blanks, line ends or other characters that cannot stand in a request: copy it again";
    if is_fine { Ok(()) } else { Err(StartError::invalid_setting("bearer_token", reason)) }
}

/// Refuses names that a URL takes for a way up or for nothing: the request would go to another resource.
fn check_segment(setting: &'static str, name: &str) -> Result<(), StartError> {
    if name == "." || name == ".." {
        let reason = format!("{name:?} cannot stand in a URL: choose another name");
        return Err(StartError::invalid_setting(setting, &reason));
    }
    Ok(())
}

/// An address without what may be a secret.
fn shown(base: &Url) -> String {
    let mut shown = base.clone();
    let _ = shown.set_username("");
    let _ = shown.set_password(None);
    shown.set_query(None);
    shown.to_string()
}

/// An error with what is behind it, which reqwest leaves out of its own text.
fn causes(error: &reqwest::Error) -> String {
    let mut innermost: &dyn std::error::Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}
