//! The limit on open files, of which each connection takes one.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit, which is commonly 1,024, to the hard limit.
pub fn raise_limit() {
    /// macOS reports no hard limit, but only guarantees this many descriptors (`OPEN_MAX`).
    const MACOS_LIMIT: u64 = 10_240;

    let limit = getrlimit(Resource::Nofile);
    let raised = limit.maximum.or(limit.current.map(|current| current.max(MACOS_LIMIT)));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: raised, ..limit }) {
        tracing::warn!(%error, limit = limit.current, "failed to raise the open file limit");
    }
}
