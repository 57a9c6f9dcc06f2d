//! The consumer's flags that `rsc consume` and `rsc sidecar` share.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use rsc_client::consumer::{AckMode, Consumer, ConsumerBuilder, Order};

use crate::args::UsageError;
use crate::connection::ConnectionArguments;

/// The heading of the flags for consuming in grouped help.
pub const CONSUMING: &str = "Consuming";
const FAILURES: &str = "Failures";
const TUNING: &str = "Tuning";

/// The flags that configure a consumer.
#[derive(Args, Clone, Debug)]
pub struct ConsumerArguments {
    /// Which messages are handled one at a time, in order
    #[arg(long, value_enum, default_value_t = OrderArg::Key, help_heading = CONSUMING)]
    order: OrderArg,
    /// Field with the key of the messages that other producers, such as Debezium, write without one
    /// [default: such messages keep shard order]
    #[arg(long, value_name = "NAME", help_heading = CONSUMING)]
    key_field: Option<String>,
    /// Text that ends the tenant's name in a key, such as ":" for acme:order-7. One tenant's flood then
    /// delays only that tenant [default: keys have no tenants]
    #[arg(long, value_name = "TEXT", help_heading = CONSUMING)]
    tenant_separator: Option<String>,
    /// Time after which a handler is cancelled and counts as failed
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = humantime::parse_duration, help_heading = CONSUMING)]
    handler_timeout: Duration,
    /// How long a handler may keep running after SIGTERM or SIGINT; give the process 10 s more to exit
    /// [default: 20s, or --handler-timeout if --handoff-wait is set]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, help_heading = CONSUMING)]
    drain_timeout: Option<Duration>,
    /// How long a shard that moves waits for running handlers; after that, only their own keys wait
    /// [default: until they end]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, help_heading = CONSUMING)]
    handoff_wait: Option<Duration>,
    /// Member ID, unique among running consumers; a stable ID moves fewer shards after a
    /// crash [default: host name plus a random suffix]
    #[arg(long, value_name = "ID", help_heading = CONSUMING)]
    member_id: Option<String>,
    /// After a crash, keep the shards until the lease ends, as the sidecar always does; use it if a
    /// handler's work can outlive the process
    #[arg(long, help_heading = CONSUMING)]
    pub no_will: bool,
    /// Give up order: move a message to STREAM:GROUP:dlq after failing for this long, such as 1h
    /// [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, help_heading = FAILURES)]
    retry_for: Option<Duration>,
    /// Move a message there after N failed deliveries; prefer --retry-for [default: no limit]
    #[arg(long, value_name = "N", help_heading = FAILURES)]
    max_deliveries: Option<u64>,
    /// Delay before the first retry of a failed message; it doubles with each attempt
    #[arg(long, value_name = "DURATION", default_value = "250ms", value_parser = humantime::parse_duration, help_heading = FAILURES)]
    retry_delay: Duration,
    /// Longest delay before a failed message is retried
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration, help_heading = FAILURES)]
    max_retry_delay: Duration,
    /// Maximum number of messages read ahead per shard [default: 128, and up to 10000 while all
    /// buffered keys are running]
    #[arg(long, value_name = "N", help_heading = TUNING)]
    read_ahead: Option<usize>,
    /// Memory for messages that are read ahead or being handled
    #[arg(long, value_name = "SIZE", default_value = "64MiB", help_heading = TUNING)]
    max_buffer_bytes: ByteSize,
    /// Maximum number of connections to each Redis node; a single server needs three, a cluster one per shard
    #[arg(long, value_name = "N", default_value_t = 512, help_heading = TUNING)]
    max_connections: usize,
    /// How messages are acknowledged
    #[arg(long, value_enum, default_value_t = AckModeArg::Xack, help_heading = TUNING)]
    ack_mode: AckModeArg,
    /// Time after which a running handler is logged as slow
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = humantime::parse_duration, help_heading = TUNING)]
    stalled_after: Duration,
    /// Timeout of a Redis command
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration, help_heading = TUNING)]
    pub command_timeout: Duration,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OrderArg {
    /// Messages with the same key; messages without a key keep shard order
    Key,
    /// All messages of a shard
    Shard,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AckModeArg {
    /// Keep the message in the stream
    Xack,
    /// Like xackdel if the server supports it, otherwise like xack
    Auto,
    /// Delete the message once every group has acknowledged it
    Xackdel,
}

impl ConsumerArguments {
    /// Returns a builder without a stream and group. `client_name` appears in `CLIENT LIST`.
    pub fn builder(
        &self,
        connection: &ConnectionArguments,
        client_name: &str,
    ) -> Result<ConsumerBuilder, UsageError> {
        let mut builder = Consumer::builder()
            .redis(connection.redis(client_name)?)
            .credentials(connection.credentials()?)
            .order(match self.order {
                OrderArg::Key => Order::Key,
                OrderArg::Shard => Order::Shard,
            })
            .max_buffer_bytes(usize::try_from(self.max_buffer_bytes.as_u64()).unwrap_or(usize::MAX))
            .max_connections(self.max_connections)
            .handler_timeout(self.handler_timeout)
            .retry_delay(self.retry_delay)
            .max_retry_delay(self.max_retry_delay)
            .stalled_after(self.stalled_after)
            .command_timeout(self.command_timeout)
            .ack_mode(match self.ack_mode {
                AckModeArg::Auto => AckMode::Auto,
                AckModeArg::Xack => AckMode::Xack,
                AckModeArg::Xackdel => AckMode::XackDel,
            });
        for url in &connection.coordinator.coordinators {
            builder = builder.coordinator(url);
        }
        if let Some(path) = &connection.coordinator.coordinator_ca_file {
            builder = builder.coordinator_ca_file(path);
        }
        if self.no_will {
            builder = builder.without_will();
        }
        if let Some(id) = &self.member_id {
            builder = builder.member_id(id);
        }
        if let Some(name) = &self.key_field {
            builder = builder.key_field(name);
        }
        if let Some(separator) = &self.tenant_separator {
            builder = builder.tenant_separator(separator);
        }
        if let Some(messages) = self.read_ahead {
            builder = builder.read_ahead(messages);
        }
        if let Some(duration) = self.drain_timeout {
            builder = builder.drain_timeout(duration);
        }
        if let Some(duration) = self.handoff_wait {
            builder = builder.handoff_wait(duration);
        }
        if let Some(duration) = self.retry_for {
            builder = builder.retry_for(duration);
        }
        if let Some(max_deliveries) = self.max_deliveries {
            builder = builder.max_deliveries(max_deliveries);
        }
        Ok(builder)
    }
}
