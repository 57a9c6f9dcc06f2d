//! Limits password guessing without locking out clients that have already authenticated (ADR 0006).
//!
//! Failures are counted per address. A blocked address cannot simply be allowed to send correct
//! passwords, because the responses would tell a guesser which one is correct. Instead, a client
//! that the coordinator recognizes draws on further allowances, which failures use up too.

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use moka::sync::Cache;

use super::limits::{RateLimited, RateLimiter, rate_limit_address};

/// How long an idle client is recognized by its path.
const KNOWN_PATH_TTL: Duration = Duration::from_mins(10);
const MAX_KNOWN_PATHS: u64 = 100_000;

/// Where a request comes from and what it asks for.
#[derive(Clone, Copy, Default)]
pub(crate) struct Source<'a> {
    pub(crate) address: Option<IpAddr>,
    pub(crate) connection: Option<&'a Connection>,
    /// The name of the route.
    pub(crate) route: &'static str,
    /// The request path. For a heartbeat, it identifies the member.
    pub(crate) path: &'a str,
    /// The token that a login is meant to replace.
    pub(crate) previous_token: Option<&'a str>,
}

/// The password checks made on one TCP connection.
#[derive(Default)]
pub(crate) struct Connection {
    /// The client that last authenticated. A proxy may reuse the connection for others.
    client: Cell<Option<ClientId>>,
    /// Whether a wrong password was sent for that client. Ends the connection's exemption for good.
    has_failed: Cell<bool>,
}

/// A keyed hash of an address and a user name.
type ClientId = u64;

/// The way in which a client was recognized. Each value has its own allowance per client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum RecognizedBy {
    /// An earlier request to the same path. All paths of the named route share one allowance, so
    /// that the number of guesses does not grow with the number of members.
    Path(&'static str),
    /// Only its user name, for example after a coordinator restart.
    Name,
    /// A token that was issued to the user.
    Token,
}

/// Counts failed password checks.
pub(super) struct LoginLimiter {
    by_address: RateLimiter<IpAddr>,
    by_client: RateLimiter<(ClientId, RecognizedBy)>,
    /// Keyed hashes of the clients and paths that authenticated recently.
    known_paths: Cache<u64, ()>,
    hasher: RandomState,
}

impl LoginLimiter {
    /// Creates a limiter. A limit of 0 disables it.
    pub(super) fn per_minute(limit: u32) -> Self {
        LoginLimiter {
            by_address: RateLimiter::per_minute(limit),
            by_client: RateLimiter::per_minute(limit),
            known_paths: Cache::builder().max_capacity(MAX_KNOWN_PATHS).time_to_idle(KNOWN_PATH_TTL).build(),
            hasher: RandomState::new(),
        }
    }

    /// Starts a password check for `user`. `has_token` is set if the caller holds its token.
    pub(super) fn attempt<'a>(
        &'a self,
        user: &str,
        user_exists: bool,
        source: Source<'a>,
        has_token: bool,
    ) -> Attempt<'a> {
        let address = source.address.map(rate_limit_address);
        let client = self.hasher.hash_one((address, user));
        let path = self.hasher.hash_one((client, source.path));
        let is_known_path = self.known_paths.get(&path).is_some();
        let recognized_by = [
            is_known_path.then_some(RecognizedBy::Path(source.route)),
            has_token.then_some(RecognizedBy::Token),
        ];
        let new_path = (!is_known_path).then_some(path);
        Attempt {
            limiter: self,
            address,
            connection: source.connection,
            user_exists,
            client,
            new_path,
            recognized_by,
            is_undecided: Cell::new(false),
        }
    }
}

/// One password check. It may proceed while any of its allowances is left.
pub(super) struct Attempt<'a> {
    limiter: &'a LoginLimiter,
    address: Option<IpAddr>,
    connection: Option<&'a Connection>,
    user_exists: bool,
    client: ClientId,
    /// The entry for `known_paths`, if it is not there yet.
    new_path: Option<u64>,
    recognized_by: [Option<RecognizedBy>; 2],
    /// Whether verification has started and its outcome is not recorded yet.
    is_undecided: Cell<bool>,
}

impl Drop for Attempt<'_> {
    /// Counts an abandoned verification as a failure, so that disconnecting does not make it free.
    fn drop(&mut self) {
        if self.is_undecided.get() {
            let _ = self.record_failure();
        }
    }
}

impl Attempt<'_> {
    /// Checks whether the password may be verified.
    ///
    /// # Errors
    /// Fails if all allowances are used up.
    pub(super) fn check(&self) -> Result<(), RateLimited> {
        let Some(address) = &self.address else { return Ok(()) };
        let is_exempt = self.own_connection().is_some_and(|connection| !connection.has_failed.get())
            || self.allowances().any(|key| self.limiter.by_client.check(&key).is_ok())
            || self.name_allowance().is_some_and(|key| self.limiter.by_client.check(&key).is_ok());
        if is_exempt { Ok(()) } else { self.limiter.by_address.check(address) }
    }

    /// Like [`Self::check`], but the attempt then counts as failed unless it records a success.
    ///
    /// # Errors
    /// Fails if all allowances are used up.
    pub(super) fn start_verification(&self) -> Result<(), RateLimited> {
        self.check()?;
        self.is_undecided.set(true);
        Ok(())
    }

    /// Counts a wrong password against every allowance.
    ///
    /// # Errors
    /// Fails if concurrent attempts have used up all allowances since [`Self::check`].
    pub(super) fn record_failure(&self) -> Result<(), RateLimited> {
        self.is_undecided.set(false);
        let Some(address) = self.address else { return Ok(()) };
        let mut is_exempt = false;
        if let Some(connection) = self.own_connection() {
            // The first failure on a connection is exempt, and ends the exemption.
            is_exempt = !connection.has_failed.replace(true);
        }
        for key in self.allowances() {
            is_exempt |= self.limiter.by_client.acquire(key).is_ok();
        }
        // This does not exempt the failure, because a different status would reveal the user.
        if let Some(key) = self.name_allowance() {
            let _ = self.limiter.by_client.acquire(key);
        }
        let counted = self.limiter.by_address.acquire(address);
        if is_exempt { Ok(()) } else { counted }
    }

    /// Recognizes the client from now on.
    pub(super) fn record_success(&self) {
        self.is_undecided.set(false);
        if let Some(connection) = self.connection {
            connection.client.set(Some(self.client));
        }
        if let Some(path) = self.new_path {
            self.limiter.known_paths.insert(path, ());
        }
    }

    fn name_allowance(&self) -> Option<(ClientId, RecognizedBy)> {
        self.user_exists.then_some((self.client, RecognizedBy::Name))
    }

    fn own_connection(&self) -> Option<&Connection> {
        self.connection.filter(|connection| connection.client.get() == Some(self.client))
    }

    fn allowances(&self) -> impl Iterator<Item = (ClientId, RecognizedBy)> {
        self.recognized_by.into_iter().flatten().map(|recognized_by| (self.client, recognized_by))
    }
}
