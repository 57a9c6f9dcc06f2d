//! State shared by all members of a consumer.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::callbacks::{DeadLetterSink, Handler, RebalanceListener};
use crate::consumer::context::Context;
use crate::consumer::shard::reader::Outcome;
use crate::transport::coordinator::CoordinatorClient;

pub(crate) struct Shared {
    pub(crate) context: Arc<Context>,
    pub(crate) coordinator: CoordinatorClient,
    pub(crate) handler: Handler,
    pub(crate) dead_letters: Option<DeadLetterSink>,
    pub(crate) listener: RebalanceListener,
    /// Runs heartbeats, reads and acknowledgements.
    pub(crate) background: Handle,
    /// Runs handlers and callbacks.
    pub(crate) application: Handle,
    /// The last outcome of each shard since the consumer began to stop. `None` until then.
    pub(crate) stop_outcomes: Mutex<Option<BTreeMap<u32, Outcome>>>,
}
