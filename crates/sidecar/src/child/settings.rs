//! Turns the settings of a parent's client into a builder.

use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use rsc_client::consumer::ConsumerBuilder;
use rsc_client::group::GroupBuilder;
use rsc_client::producer::ProducerBuilder;
use rsc_process::client::consumer_arguments::ConsumerArguments;
use rsc_process::client::producer_arguments::ProducerArguments;
use rsc_process::connection::ConnectionArguments;
use serde::Deserialize;

use super::frames::Failure;
use super::options::{Options, Resolved};
use super::wills::SharedWills;

#[derive(Deserialize)]
pub(super) struct Settings {
    stream: String,
    #[serde(flatten)]
    options: Options,
    /// Present if the client may use TLS.
    trust: Option<Trust>,
}

/// The CAs that the parent trusts. They apply where no CA file is set.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Trust {
    pem: String,
    includes_system: bool,
    /// The parent's setting for them, which an error about a certificate names.
    name: String,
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
    /// Resolves the options, and makes this process trust the CAs that the parent trusts.
    pub(super) fn resolve(&self, uses_redis: bool) -> Result<Resolved, Failure> {
        if let Some(Trust { pem, includes_system, .. }) = &self.trust {
            rsc_redis::set_default_roots(pem, *includes_system);
        }
        self.options.resolve(uses_redis, self.trust.as_ref().map(|trust| trust.name.as_str()))
    }

    /// `client_name` appears in `CLIENT LIST`.
    pub(super) fn consumer(
        &self,
        resolved: &Resolved,
        client_name: &str,
        wills: Option<Arc<SharedWills>>,
    ) -> Result<ConsumerSettings, Failure> {
        let ConsumerFlags { concurrency, consumer, connection } = parse_flags(resolved)?;
        connection.check().map_err(|error| Failure::new("ConfigError", error))?;
        let mut builder = consumer.builder(&connection, client_name)?;
        if let Some(login) = resolved.login.clone() {
            builder = builder.credentials(login);
        }
        // A will is safe only if it is shared, because the parent's handlers can outlive this process.
        let builder = match wills {
            Some(wills) => builder.share_will(move |socket| Ok(Box::new(wills.share(socket.into())?))),
            None => builder.without_will(),
        };
        let mut builder = builder.stream(&self.stream).addresses_are_default(resolved.uses_defaults);
        if let Some(handlers) = concurrency {
            builder = builder.concurrency(handlers);
        }
        Ok(ConsumerSettings { builder, may_outlive_parent: consumer.no_will })
    }

    pub(super) fn producer(
        &self,
        resolved: &Resolved,
        client_name: &str,
    ) -> Result<ProducerBuilder, Failure> {
        let ProducerFlags { command_timeout, producer, connection } = parse_flags(resolved)?;
        connection.check().map_err(|error| Failure::new("ConfigError", error))?;
        let mut builder = producer.builder(&connection, client_name)?.stream(&self.stream);
        if let Some(login) = resolved.login.clone() {
            builder = builder.credentials(login);
        }
        if let Some(timeout) = command_timeout {
            builder = builder.command_timeout(timeout);
        }
        Ok(builder.addresses_are_default(resolved.uses_defaults))
    }

    pub(super) fn group(&self, resolved: &Resolved) -> Result<GroupBuilder, Failure> {
        let GroupFlags { timeout, connection } = parse_flags(resolved)?;
        connection.check().map_err(|error| Failure::new("ConfigError", error))?;
        let mut builder = connection.group_builder()?.stream(&self.stream);
        if let Some(login) = resolved.login.clone() {
            builder = builder.credentials(login);
        }
        if let Some(timeout) = timeout {
            builder = builder.timeout(timeout);
        }
        Ok(builder.addresses_are_default(resolved.uses_defaults))
    }
}

fn parse_flags<T: Parser>(resolved: &Resolved) -> Result<T, Failure> {
    T::try_parse_from(&resolved.flags).map_err(|error| {
        // The later paragraphs are advice for a command line, and so are placeholders such as `<FILE>`.
        let text = error.to_string();
        let problem = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
        let parts = problem.split(" <").map(|part| part.split_once('>').map_or(part, |(_, rest)| rest));
        Failure::new("ConfigError", String::from_iter(parts).split_whitespace().collect::<Vec<_>>().join(" "))
    })
}
