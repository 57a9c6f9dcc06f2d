//! Starts a test's servers, and creates its streams.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use url::Url;

use super::error::TestError;
use super::servers::Servers;
use super::stream::Stream;
use crate::consumer::BoxError;
use crate::http;

const SHARDS: u32 = 4;
/// It is long, because test machines are often busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An empty Redis and a coordinator without authentication, on free loopback ports.
///
/// They end once it and its streams have been dropped, or this process has ended for any reason. It does
/// not change the environment, so pass its addresses to your application's clients.
#[derive(Clone, Debug)]
pub struct Deployment(Arc<Servers>);

/// Configures and starts a [`Deployment`]. Created by [`Deployment::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct DeploymentBuilder {
    program: PathBuf,
    config: String,
}

impl DeploymentBuilder {
    /// Sets the path of the `rsc` command. Default: the one on `PATH`.
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.program = path.into();
        self
    }

    /// Sets the coordinator's configuration, as TOML with the keys of `rsc.toml`.
    pub fn config(mut self, toml: impl Into<String>) -> Self {
        self.config = toml.into();
        self
    }

    /// Starts both servers, and waits until they are ready.
    ///
    /// # Errors
    /// Fails with the output of a program that is missing or has failed.
    pub async fn start(self) -> Result<Deployment, TestError> {
        let start = tokio::task::spawn_blocking(move || Servers::start(&self.program, &self.config));
        let servers = start.await.map_err(|error| TestError::Servers(error.to_string()))??;
        Ok(Deployment(Arc::new(servers)))
    }
}

impl Deployment {
    /// Creates a builder.
    pub fn builder() -> DeploymentBuilder {
        DeploymentBuilder { program: "rsc".into(), config: String::new() }
    }

    /// Starts both servers with the defaults.
    ///
    /// # Errors
    /// See [`DeploymentBuilder::start`].
    pub async fn start() -> Result<Deployment, TestError> {
        Deployment::builder().start().await
    }

    /// Returns the coordinator's URL.
    #[must_use]
    pub fn coordinator_url(&self) -> &str {
        &self.0.coordinator_url
    }

    /// Returns the URL of Redis.
    #[must_use]
    pub fn redis_url(&self) -> &str {
        &self.0.redis_url
    }

    /// Creates a stream with four shards and one group.
    ///
    /// # Errors
    /// Fails if the stream exists, or a name is invalid.
    pub async fn create_stream(&self, name: &str, group: &str) -> Result<Stream, TestError> {
        self.request_stream(name, group)
            .await
            .map_err(|error| TestError::Creation { stream: name.to_owned(), reason: error.to_string() })?;
        Ok(Stream::new(self.clone(), name, group))
    }

    async fn request_stream(&self, name: &str, group: &str) -> Result<(), BoxError> {
        let mut url = Url::parse(self.coordinator_url())?;
        #[cfg(feature = "https")]
        let client = http::client_builder(std::slice::from_ref(&url), None)?;
        #[cfg(not(feature = "https"))]
        let client = http::base_builder();
        url.path_segments_mut().map_err(|()| "the URL has no path")?.extend(["coord", "v1", "streams", name]);
        let body = json!({
            "initialShardCount": SHARDS,
            "consumerGroups": [group],
            "requestedBy": "test",
            "reason": "test",
        });
        let response = client.timeout(REQUEST_TIMEOUT).build()?.post(url).json(&body).send().await?;
        if response.status().is_success() { Ok(()) } else { Err(response.text().await?.into()) }
    }
}
