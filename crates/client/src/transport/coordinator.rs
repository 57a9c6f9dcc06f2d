//! The HTTP client for heartbeats and producer routing (protocol: "HTTP API").

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use reqwest::header::{ETAG, IF_NONE_MATCH, RETRY_AFTER};
use reqwest::{ClientBuilder, RequestBuilder, Response, StatusCode};
use rsc_protocol::routing::ProducerRouting;
use rsc_protocol::{HeartbeatRequest, HeartbeatResponse};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::Url;

use crate::error::{RequestError, StartError};
use crate::http;

#[derive(Clone)]
pub(crate) enum Credentials {
    Bearer(String),
    Basic { username: String, password: String },
}

#[derive(Clone, Default)]
pub(crate) struct CoordinatorSettings {
    pub(crate) urls: Vec<String>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) ca_file: Option<PathBuf>,
}

/// A client for one stream or group. After a transport or server error, it switches to the next
/// instance.
pub(crate) struct CoordinatorClient {
    client: reqwest::Client,
    stream: String,
    group: Option<String>,
    urls: Vec<Url>,
    credentials: Option<Credentials>,
    /// The index in `urls` of the instance in use.
    current: AtomicUsize,
}

pub(crate) enum RoutingResponse {
    Fresh { routing: Box<ProducerRouting>, etag: Option<String> },
    Unchanged,
}

/// A lenient error body: the response may come from a proxy or a newer coordinator.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ErrorBody {
    error_code: String,
    message: String,
}

impl CoordinatorClient {
    /// Validates the settings and creates a client without connecting.
    pub(crate) fn new(
        settings: &CoordinatorSettings,
        stream: &str,
        group: Option<&str>,
    ) -> Result<Self, StartError> {
        for (setting, name) in [("stream", stream), ("group", group.unwrap_or_default())] {
            // URL normalization would send the request to a different resource.
            if name == "." || name == ".." {
                return Err(StartError::invalid_setting(setting, "must not be `.` or `..`"));
            }
        }
        if let Some(Credentials::Bearer(token)) = &settings.credentials
            && (token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            let reason = "must be non-empty printable ASCII without spaces";
            return Err(StartError::invalid_setting("bearer_token", reason));
        }
        if settings.urls.is_empty() {
            return Err(StartError::invalid_setting("coordinator", "a coordinator URL is required"));
        }
        let urls = settings.urls.iter().map(|url| http::parse_base_url(url));
        let urls = urls.collect::<Result<Vec<_>, _>>().map_err(StartError::CoordinatorUrl)?;
        let client = client_builder(&urls, settings)?
            .user_agent(concat!("redis-stream-coordinator-client/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| StartError::HttpClient(error.into()))?;
        let credentials = settings.credentials.clone();
        Ok(CoordinatorClient {
            client,
            stream: stream.to_owned(),
            group: group.map(str::to_owned),
            urls,
            credentials,
            current: AtomicUsize::new(0),
        })
    }

    pub(crate) async fn heartbeat(
        &self,
        request: &HeartbeatRequest,
        timeout: Duration,
    ) -> Result<HeartbeatResponse, RequestError> {
        let (instance, url) = self.url(&["members", &request.member_id, "heartbeat"]);
        let response = self.send(instance, self.client.post(url).json(request).timeout(timeout)).await?;
        self.parse(instance, response).await
    }

    /// Fetches routing, unless it still matches `etag`.
    pub(crate) async fn routing(
        &self,
        etag: Option<&str>,
        timeout: Duration,
    ) -> Result<RoutingResponse, RequestError> {
        let (instance, url) = self.url(&["producer-routing"]);
        let mut request = self.client.get(url).timeout(timeout);
        if let Some(etag) = etag {
            request = request.header(IF_NONE_MATCH, etag);
        }
        let response = self.send(instance, request).await?;
        if response.status() == StatusCode::NOT_MODIFIED && etag.is_some() {
            return Ok(RoutingResponse::Unchanged);
        }
        let etag = response.headers().get(ETAG).and_then(|etag| etag.to_str().ok()).map(str::to_owned);
        Ok(RoutingResponse::Fresh { routing: self.parse(instance, response).await?, etag })
    }

    /// Returns the current instance and its URL for `path` under the group or stream.
    fn url(&self, path: &[&str]) -> (usize, Url) {
        let instance = self.current.load(Ordering::Relaxed);
        let mut url = self.urls[instance].clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(["coord", "v1", "streams", &self.stream]);
            segments.extend(self.group.iter().flat_map(|group| ["groups", group])).extend(path);
        }
        (instance, url)
    }

    async fn send(&self, instance: usize, request: RequestBuilder) -> Result<Response, RequestError> {
        let request = match &self.credentials {
            None => request,
            Some(Credentials::Bearer(token)) => request.bearer_auth(token),
            Some(Credentials::Basic { username, password }) => request.basic_auth(username, Some(password)),
        };
        request.send().await.map_err(|error| self.on_transport_error(instance, error))
    }

    async fn parse<T: DeserializeOwned>(
        &self,
        instance: usize,
        response: Response,
    ) -> Result<T, RequestError> {
        let status = response.status();
        if status == StatusCode::OK {
            return response.json().await.map_err(|error| self.on_transport_error(instance, error));
        }
        let retry_after = response
            .headers()
            .get(RETRY_AFTER)
            .and_then(|seconds| seconds.to_str().ok()?.parse().ok())
            .map(Duration::from_secs);
        let ErrorBody { error_code, message } = response.json().await.unwrap_or_default();
        if status.is_server_error() {
            self.fail_over(instance);
        }
        let code = if error_code.is_empty() { status.to_string() } else { error_code };
        Err(RequestError::Status {
            url: http::redact(&self.urls[instance]),
            status,
            code,
            message,
            retry_after,
        })
    }

    fn on_transport_error(&self, instance: usize, error: reqwest::Error) -> RequestError {
        self.fail_over(instance);
        RequestError::Transport { url: http::redact(&self.urls[instance]), cause: error.into() }
    }

    /// Switches to the next instance, unless a concurrent request already has.
    fn fail_over(&self, from: usize) {
        let next = (from + 1) % self.urls.len();
        let _ = self.current.compare_exchange(from, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

#[cfg(feature = "https")]
fn client_builder(urls: &[Url], settings: &CoordinatorSettings) -> Result<ClientBuilder, StartError> {
    http::client_builder(urls, settings.ca_file.as_deref()).map_err(StartError::CoordinatorTls)
}

#[cfg(not(feature = "https"))]
fn client_builder(urls: &[Url], settings: &CoordinatorSettings) -> Result<ClientBuilder, StartError> {
    if http::uses_tls(urls) || settings.ca_file.is_some() {
        let reason = "TLS requires the `https` feature of redis-stream-coordinator-client";
        return Err(StartError::invalid_setting("coordinator", reason));
    }
    Ok(http::base_builder())
}
