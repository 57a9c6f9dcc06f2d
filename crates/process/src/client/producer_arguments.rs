//! The producer's flags that `rsc produce` and `rsc sidecar` share.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use rsc_client::producer::{Producer, ProducerBuilder};

use crate::args::UsageError;
use crate::connection::ConnectionArguments;

/// The flags that configure a producer.
#[derive(Args, Clone, Debug)]
pub struct ProducerArguments {
    /// Reject messages whose field names and values exceed this size [default: 512MiB]
    #[arg(long, value_name = "SIZE")]
    max_message_size: Option<ByteSize>,
    /// How long a message may wait for routing or for Redis to be available
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = humantime::parse_duration)]
    pub publish_timeout: Duration,
}

impl ProducerArguments {
    /// Returns a builder without a stream. `client_name` appears in `CLIENT LIST`.
    pub fn builder(
        &self,
        connection: &ConnectionArguments,
        client_name: &str,
    ) -> Result<ProducerBuilder, UsageError> {
        let mut builder = Producer::builder()
            .redis(connection.redis(client_name)?)
            .credentials(connection.credentials()?)
            .publish_timeout(self.publish_timeout);
        for url in &connection.coordinator.coordinators {
            builder = builder.coordinator(url);
        }
        if let Some(path) = &connection.coordinator.coordinator_ca_file {
            builder = builder.coordinator_ca_file(path);
        }
        if let Some(size) = self.max_message_size {
            builder = builder.max_message_size(usize::try_from(size.as_u64()).unwrap_or(usize::MAX));
        }
        Ok(builder)
    }
}
