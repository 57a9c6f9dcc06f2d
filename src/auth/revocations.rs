//! This instance's copy of the list of revoked tokens (ADR 0031).
//!
//! Copies are only ever merged, and an entry leaves only when its token has expired. A copy that is old
//! or incomplete therefore cannot make a token valid again. `services::logouts` shares the list.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// The limit is per user, so that no user's logouts affect another user.
const MAX_TOKENS_PER_USER: usize = 256;

/// Tells one token of a user from the others. Older tokens sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TokenIdentity {
    /// Unix seconds.
    pub(super) issued_at: u64,
    /// Unix seconds.
    pub(super) expires_at: u64,
    pub(super) id: String,
}

/// Revokes all tokens of a user that were issued no later, and that expire no later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cutoff {
    issued_at: u64,
    expires_at: u64,
}

impl Cutoff {
    fn covers(self, token: &TokenIdentity) -> bool {
        token.issued_at <= self.issued_at && token.expires_at <= self.expires_at
    }

    fn raise(&mut self, issued_at: u64, expires_at: u64) {
        self.issued_at = self.issued_at.max(issued_at);
        self.expires_at = self.expires_at.max(expires_at);
    }
}

/// The revoked tokens of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RevokedTokens {
    tokens: BTreeSet<TokenIdentity>,
    /// Stands for the oldest tokens, for which `tokens` has no room.
    cutoff: Cutoff,
}

impl RevokedTokens {
    /// Adds the tokens of `other`, and removes those that have expired at `now`.
    pub(crate) fn merge(&mut self, other: &RevokedTokens, now: u64) {
        self.tokens.extend(other.tokens.iter().cloned());
        self.cutoff.raise(other.cutoff.issued_at, other.cutoff.expires_at);
        if self.cutoff.expires_at <= now {
            self.cutoff = Cutoff::default();
        }
        self.tokens.retain(|token| token.expires_at > now);
        while self.tokens.len() > MAX_TOKENS_PER_USER
            && let Some(oldest) = self.tokens.pop_first()
        {
            self.cutoff.raise(oldest.issued_at, oldest.expires_at);
        }
        self.tokens.retain(|token| !self.cutoff.covers(token));
    }

    pub(crate) fn contains(&self, token: &TokenIdentity) -> bool {
        self.cutoff.covers(token) || self.tokens.contains(token)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == RevokedTokens::default()
    }
}

/// The revoked tokens of all users.
#[derive(Default)]
pub(crate) struct RevocationList(RwLock<State>);

#[derive(Default)]
struct State {
    users: BTreeMap<String, RevokedTokens>,
    /// Counts the logouts at this instance, and the removals of expired tokens.
    local_changes: u64,
    /// The start of this instance, until it has read the stored list. Older tokens may be on that list.
    unknown_until: Option<u64>,
}

/// The state of a token according to the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Valid,
    Revoked,
    /// The token is older than this instance, which has not read the stored list yet.
    Unknown,
}

impl RevocationList {
    pub(super) fn standing(&self, user: &str, token: &TokenIdentity) -> Standing {
        let state = self.0.read();
        if state.users.get(user).is_some_and(|revoked| revoked.contains(token)) {
            Standing::Revoked
        } else if state.unknown_until.is_some_and(|until| token.issued_at <= until) {
            Standing::Unknown
        } else {
            Standing::Valid
        }
    }

    /// Returns the earliest issue time with which a new token of `user` is valid.
    ///
    /// Times are whole seconds, so the current one can be that of a cutoff or of the start.
    pub(super) fn earliest_issue_time(&self, user: &str) -> u64 {
        let state = self.0.read();
        let cutoff = state.users.get(user).map_or(0, |revoked| revoked.cutoff.issued_at);
        cutoff.max(state.unknown_until.unwrap_or(0)).saturating_add(1)
    }

    pub(super) fn revoke(&self, user: &str, token: TokenIdentity, now: u64) {
        let mut state = self.0.write();
        let revoked = state.users.entry(user.to_owned()).or_default();
        if !revoked.contains(&token) {
            revoked.merge(&RevokedTokens { tokens: [token].into(), ..RevokedTokens::default() }, now);
            state.local_changes += 1;
        }
    }

    /// Adds a user's stored tokens, and returns all of that user's revoked tokens.
    pub(crate) fn merge(&self, user: &str, stored: &RevokedTokens, now: u64) -> RevokedTokens {
        let mut state = self.0.write();
        let revoked = state.users.entry(user.to_owned()).or_default();
        revoked.merge(stored, now);
        revoked.clone()
    }

    pub(crate) fn remove_expired(&self, now: u64) {
        let mut state = self.0.write();
        let mut has_changed = false;
        for revoked in state.users.values_mut() {
            let before = (revoked.tokens.len(), revoked.cutoff);
            revoked.merge(&RevokedTokens::default(), now);
            has_changed |= before != (revoked.tokens.len(), revoked.cutoff);
        }
        state.users.retain(|_, revoked| !revoked.is_empty());
        state.local_changes += u64::from(has_changed);
    }

    pub(crate) fn users(&self) -> Vec<String> {
        self.0.read().users.keys().cloned().collect()
    }

    /// Returns a number that rises with each change that the stored list may lack.
    pub(crate) fn local_changes(&self) -> u64 {
        self.0.read().local_changes
    }

    /// Stops vouching for the tokens that were issued until `now`, because there is a stored list to read.
    pub(crate) fn await_stored_list(&self, now: u64) {
        self.0.write().unknown_until = Some(now);
    }

    /// Records that the stored list has been merged into this one.
    pub(crate) fn mark_loaded(&self) {
        self.0.write().unknown_until = None;
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.0.read().unknown_until.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: u64 = 10_000;

    fn token(issued_at: u64, id: &str) -> TokenIdentity {
        TokenIdentity { issued_at, expires_at: issued_at + TTL, id: id.to_owned() }
    }

    #[test]
    fn full_list_revokes_only_older_tokens_of_the_same_user() {
        let list = RevocationList::default();
        for second in 1..=300 {
            list.revoke("anna", token(second, "logged out"), second);
        }
        assert_eq!(list.merge("anna", &RevokedTokens::default(), 300).tokens.len(), 256);
        for second in 1..=300 {
            assert_eq!(list.standing("anna", &token(second, "logged out")), Standing::Revoked);
        }
        assert_eq!(list.standing("anna", &token(44, "in use")), Standing::Revoked);
        assert_eq!(list.standing("anna", &token(45, "in use")), Standing::Valid);
        assert_eq!(list.earliest_issue_time("anna"), 45);
        assert_eq!(list.standing("otto", &token(1, "in use")), Standing::Valid);
    }

    #[test]
    fn token_stays_revoked_until_it_expires() {
        let list = RevocationList::default();
        for second in 1..=300 {
            list.revoke("anna", token(second, "a"), second);
        }
        for second in [1, 44, 45, 300] {
            list.remove_expired(second + TTL - 1);
            assert_eq!(list.standing("anna", &token(second, "a")), Standing::Revoked, "{second}");
        }
        list.remove_expired(300 + TTL);
        assert!(list.users().is_empty());
    }
}
