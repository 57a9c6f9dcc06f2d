//! Turns the settings of a parent's client into a builder.

use std::collections::BTreeMap;
use std::sync::Arc;

use rsc_client::Failure;
use rsc_client::connection::{Caller, CallerKind, Variables};
use rsc_client::consumer::ConsumerBuilder;
use rsc_client::group::GroupBuilder;
use rsc_client::options::ClientOptions;
use rsc_client::producer::ProducerBuilder;
use serde::Deserialize;
use serde_json::Value;

use super::parent::Parent;
use super::wills::SharedWills;

/// All that an application has configured for one client.
#[derive(Deserialize)]
pub(super) struct Settings {
    stream: String,
    /// The [`ClientOptions`]. They are parsed later, so that a wrong value fails only its own client.
    options: Value,
    /// The parent's `RSC_*` variables.
    variables: BTreeMap<String, String>,
    /// Present if the client may use TLS.
    trust: Option<Trust>,
}

/// The CAs that the parent trusts. They apply where no CA file is set.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Trust {
    pem: String,
    includes_system: bool,
}

pub(super) struct ConsumerSettings {
    pub(super) builder: ConsumerBuilder,
    /// Whether the work of its handlers can go on after the parent has ended.
    pub(super) may_outlive_parent: bool,
}

impl Settings {
    pub(super) fn consumer(
        &self,
        parent: &Parent,
        wills: Option<Arc<SharedWills>>,
    ) -> Result<ConsumerSettings, Failure> {
        let (options, caller) = self.parse(parent)?;
        let may_outlive_parent = options.will == Some(false);
        let builder = options.consumer(caller).map_err(|error| Failure::of_start(&error, parent.style()))?;
        let builder = builder.stream(&self.stream);
        // A will is safe only if it is shared, because the parent's handlers can outlive this process.
        let builder = match wills {
            Some(wills) => builder.share_will(move |socket| Ok(Box::new(wills.share(socket.into())?))),
            None => builder.without_will(),
        };
        Ok(ConsumerSettings { builder, may_outlive_parent })
    }

    pub(super) fn producer(&self, parent: &Parent) -> Result<ProducerBuilder, Failure> {
        let (options, caller) = self.parse(parent)?;
        Ok(options.producer(caller).stream(&self.stream))
    }

    pub(super) fn group(&self, parent: &Parent) -> Result<GroupBuilder, Failure> {
        let (options, caller) = self.parse(parent)?;
        Ok(options.group(caller).stream(&self.stream))
    }

    /// Parses the options, and makes this process trust the CAs that the parent trusts.
    fn parse(&self, parent: &Parent) -> Result<(ClientOptions, Caller), Failure> {
        if let Some(Trust { pem, includes_system }) = &self.trust {
            rsc_redis::set_default_roots(pem, *includes_system);
        }
        let options = serde_path_to_error::deserialize(&self.options)
            .map_err(|error| Failure::new("ConfigError", error))?;
        let variables = self.variables.iter().map(|(name, value)| (name.clone(), value.into()));
        let caller = Caller {
            kind: CallerKind::Library,
            style: parent.style(),
            variables: Variables::Given(variables.collect()),
            client_name: Some(format!("rsc-{}", parent.name.to_lowercase())),
        };
        Ok((options, caller))
    }
}
