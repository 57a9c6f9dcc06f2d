//! The settings and connections that every task of a consumer needs.

use std::sync::atomic::AtomicBool;

use rsc_protocol::GroupKey;

use super::options::Options;
use crate::clock::Clock;
use crate::transport::redis::Redis;

pub(crate) struct Context {
    pub(crate) clock: Clock,
    pub(crate) redis: Redis,
    pub(crate) group: GroupKey,
    pub(crate) options: Options,
    /// Whether to acknowledge with `XACKDEL` rather than `XACK`.
    pub(crate) use_xackdel: AtomicBool,
}
