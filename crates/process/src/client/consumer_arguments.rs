//! The consumer's flags that `rsc consume` and `rsc sidecar` share.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use clap::builder::PossibleValue;
use rsc_client::consumer::ConsumerBuilder;
use rsc_client::options::ClientOptions;

use super::{byte_count, start_error};
use crate::connection::{ConnectionArguments, command};

/// The heading of the flags for consuming in grouped help.
pub const CONSUMING: &str = "Consuming";
const FAILURES: &str = "Failures";
const TUNING: &str = "Tuning";

/// The flags that configure a consumer.
#[derive(Args, Clone, Debug)]
pub struct ConsumerArguments {
    /// Which messages are handled one at a time, in order
    #[arg(long, value_parser = orders(), default_value = "key", help_heading = CONSUMING)]
    order: String,
    /// Field with the key of the messages that other producers, such as Debezium, write without one
    /// [default: such messages keep shard order]
    #[arg(long, value_name = "NAME", help_heading = CONSUMING)]
    key_field: Option<String>,
    /// Text that ends the tenant's name in a key, such as ":" for acme:order-7. One tenant's flood then
    /// delays only that tenant [default: keys have no tenants]
    #[arg(long, value_name = "TEXT", help_heading = CONSUMING)]
    tenant_separator: Option<String>,
    /// Time after which a handler is cancelled and counts as failed
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = rsc_protocol::duration::parse, help_heading = CONSUMING)]
    pub handler_timeout: Duration,
    /// How long a handler may keep running after SIGTERM or SIGINT; give the process 10 s more to exit
    /// [default: 20s, or --handler-timeout if --handoff-wait is set]
    #[arg(long, value_name = "DURATION", value_parser = rsc_protocol::duration::parse, help_heading = CONSUMING)]
    drain_timeout: Option<Duration>,
    /// How long a shard that moves waits for running handlers; after that, only their own keys wait
    /// [default: until they end]
    #[arg(long, value_name = "DURATION", value_parser = rsc_protocol::duration::parse, help_heading = CONSUMING)]
    pub handoff_wait: Option<Duration>,
    /// Member ID, unique among running consumers; a stable ID moves fewer shards after a
    /// crash [default: host name plus a random suffix]
    #[arg(long, value_name = "ID", help_heading = CONSUMING)]
    member_id: Option<String>,
    /// After a crash, keep the shards until the lease ends, as the sidecar always does; use it if a
    /// handler's work can outlive the process
    #[arg(long, help_heading = CONSUMING)]
    no_will: bool,
    /// Give up order: move a message to STREAM:GROUP:dlq after failing for this long, such as 1h
    /// [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = rsc_protocol::duration::parse, help_heading = FAILURES)]
    retry_for: Option<Duration>,
    /// Move a message there after N failed deliveries; prefer --retry-for [default: no limit]
    #[arg(long, value_name = "N", help_heading = FAILURES)]
    max_deliveries: Option<u64>,
    /// Delay before the first retry of a failed message; it doubles with each attempt
    #[arg(long, value_name = "DURATION", default_value = "250ms", value_parser = rsc_protocol::duration::parse, help_heading = FAILURES)]
    retry_delay: Duration,
    /// Longest delay before a failed message is retried
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = rsc_protocol::duration::parse, help_heading = FAILURES)]
    max_retry_delay: Duration,
    /// Maximum number of messages read ahead per shard [default: 128, growing to 10000 while
    /// handlers wait for messages]
    #[arg(long, value_name = "N", help_heading = TUNING)]
    read_ahead: Option<usize>,
    /// Memory for messages that are read ahead or being handled
    #[arg(long, value_name = "SIZE", default_value = "64MiB", help_heading = TUNING)]
    max_buffer_bytes: ByteSize,
    /// Maximum number of connections to each Redis node; a single server needs up to four, a cluster one per shard
    #[arg(long, value_name = "N", default_value_t = 512, help_heading = TUNING)]
    max_connections: usize,
    /// How messages are acknowledged
    #[arg(long, value_parser = ack_modes(), default_value = "xack", help_heading = TUNING)]
    ack_mode: String,
    /// Time after which a running handler is logged as slow
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = rsc_protocol::duration::parse, help_heading = TUNING)]
    stalled_after: Duration,
    /// Timeout of a Redis command
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = rsc_protocol::duration::parse, help_heading = TUNING)]
    pub command_timeout: Duration,
}

fn orders() -> [PossibleValue; 2] {
    [
        PossibleValue::new("key").help("Messages with the same key; messages without a key keep shard order"),
        PossibleValue::new("shard").help("All messages of a shard"),
    ]
}

fn ack_modes() -> [PossibleValue; 3] {
    [
        PossibleValue::new("xack").help("Keep the message in the stream"),
        PossibleValue::new("auto").help("Like xackdel if the server supports it, otherwise like xack"),
        PossibleValue::new("xackdel").help("Delete the message once every group has acknowledged it"),
    ]
}

impl ConsumerArguments {
    /// Returns a builder without a stream and group. `client_name` appears in `CLIENT LIST`.
    pub fn builder(
        &self,
        connection: &ConnectionArguments,
        client_name: &str,
    ) -> anyhow::Result<ConsumerBuilder> {
        let flags = self.clone();
        let options = ClientOptions {
            connection: connection.options(),
            order: Some(flags.order),
            key_field: flags.key_field,
            tenant_separator: flags.tenant_separator,
            handler_timeout: Some(flags.handler_timeout),
            drain_timeout: flags.drain_timeout,
            handoff_wait: flags.handoff_wait,
            member_id: flags.member_id,
            will: Some(!flags.no_will),
            retry_for: flags.retry_for,
            max_deliveries: flags.max_deliveries,
            retry_delay: Some(flags.retry_delay),
            max_retry_delay: Some(flags.max_retry_delay),
            read_ahead: flags.read_ahead,
            max_buffer_bytes: Some(byte_count(flags.max_buffer_bytes)),
            max_connections: Some(flags.max_connections),
            ack_mode: Some(flags.ack_mode),
            stalled_after: Some(flags.stalled_after),
            command_timeout: Some(flags.command_timeout),
            ..ClientOptions::default()
        };
        options.consumer(command(Some(client_name))).map_err(start_error)
    }
}
