//! Turns the options of a Node client into a builder. They arrive as the sidecar's flags.

use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use rsc_client::Credentials;
use rsc_client::consumer::ConsumerBuilder;
use rsc_client::group::GroupBuilder;
use rsc_client::producer::ProducerBuilder;
use rsc_process::client::consumer_arguments::ConsumerArguments;
use rsc_process::client::producer_arguments::ProducerArguments;
use rsc_process::connection::ConnectionArguments;
use serde::Deserialize;

use super::frames::Failure;
use super::wills::SharedWills;

/// The name of the child's connections in `CLIENT LIST`.
const CLIENT_NAME: &str = "rsc-node";

#[derive(Deserialize)]
pub(super) struct Settings {
    stream: String,
    flags: Vec<String>,
    /// It has no flag, because a command line must not contain a password.
    login: Option<Login>,
    /// Whether the application has no connection setting, so that the flags' default addresses apply.
    #[serde(default, rename = "usesDefaults")]
    uses_defaults: bool,
    /// Present if the client uses TLS.
    trust: Option<Trust>,
}

/// The CAs that the parent trusts. They apply where the flags name no CA file.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Trust {
    pem: String,
    includes_system: bool,
}

#[derive(Deserialize)]
struct Login {
    username: String,
    password: String,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct ConsumerFlags {
    #[arg(long)]
    concurrency: Option<u32>,
    #[command(flatten)]
    consumer: ConsumerArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct ProducerFlags {
    #[arg(long, value_parser = humantime::parse_duration)]
    command_timeout: Option<Duration>,
    #[command(flatten)]
    producer: ProducerArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct GroupFlags {
    #[arg(long, value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) struct ConsumerSettings {
    pub(super) builder: ConsumerBuilder,
    /// Whether the work of its handlers can go on after the parent has ended.
    pub(super) may_outlive_parent: bool,
}

impl Settings {
    /// Makes this process trust the CAs that the parent trusts.
    pub(super) fn adopt_trust(&self) {
        if let Some(Trust { pem, includes_system }) = &self.trust {
            rsc_redis::set_default_roots(pem, *includes_system);
        }
    }

    pub(super) fn into_consumer(
        self,
        group: String,
        wills: Option<Arc<SharedWills>>,
    ) -> Result<ConsumerSettings, Failure> {
        let ConsumerFlags { concurrency, consumer, connection } = self.parse_flags()?;
        connection.check().map_err(|error| Failure::new("ConfigError", error))?;
        let mut builder = consumer.builder(&connection, CLIENT_NAME)?;
        if let Some(Login { username, password }) = self.login {
            builder = builder.credentials(Credentials::login(username, password));
        }
        // A will is safe only if it is shared, because the parent's handlers can outlive this process.
        let builder = match wills {
            Some(wills) => builder.share_will(move |socket| Ok(Box::new(wills.share(socket.into())?))),
            None => builder.without_will(),
        };
        let mut builder = builder.stream(self.stream).group(group).addresses_are_default(self.uses_defaults);
        if let Some(handlers) = concurrency {
            builder = builder.concurrency(handlers);
        }
        Ok(ConsumerSettings { builder, may_outlive_parent: consumer.no_will })
    }

    pub(super) fn into_producer(self) -> Result<ProducerBuilder, Failure> {
        let ProducerFlags { command_timeout, producer, connection } = self.parse_flags()?;
        connection.check().map_err(|error| Failure::new("ConfigError", error))?;
        let mut builder = producer.builder(&connection, CLIENT_NAME)?.stream(self.stream);
        if let Some(Login { username, password }) = self.login {
            builder = builder.credentials(Credentials::login(username, password));
        }
        if let Some(timeout) = command_timeout {
            builder = builder.command_timeout(timeout);
        }
        Ok(builder.addresses_are_default(self.uses_defaults))
    }

    pub(super) fn into_group(self, group: String) -> Result<GroupBuilder, Failure> {
        let GroupFlags { timeout, connection } = self.parse_flags()?;
        connection.check().map_err(|error| Failure::new("ConfigError", error))?;
        let mut builder = connection.group_builder()?.stream(self.stream).group(group);
        if let Some(Login { username, password }) = self.login {
            builder = builder.credentials(Credentials::login(username, password));
        }
        if let Some(timeout) = timeout {
            builder = builder.timeout(timeout);
        }
        Ok(builder.addresses_are_default(self.uses_defaults))
    }

    fn parse_flags<T: Parser>(&self) -> Result<T, Failure> {
        T::try_parse_from(&self.flags).map_err(|error| {
            // The later paragraphs are advice for a command line.
            let text = error.to_string();
            let problem = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
            Failure::new("ConfigError", problem.split_whitespace().collect::<Vec<_>>().join(" "))
        })
    }
}
