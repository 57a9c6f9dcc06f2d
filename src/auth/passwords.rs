//! Verifies plaintext and Argon2 passwords without revealing through timing whether a user exists.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use parking_lot::RwLock;
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::sync::Semaphore;

use crate::config::is_hash;

/// Each hash uses one core and, with default parameters, 19 MiB.
const MAX_CONCURRENT_HASHES: usize = 2;
/// Maximum wait for a hashing permit.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// One user's password.
pub(crate) struct Password {
    stored: Stored,
    /// An HMAC of the password once it is verified, because Basic authentication sends it with every
    /// request. It does not expire, so a full hashing queue cannot affect active users.
    verified: OnceLock<hmac::Tag>,
}

enum Stored {
    /// An HMAC of the plaintext password, so that comparison leaks neither content nor length.
    Plaintext(hmac::Tag),
    /// A PHC string, `$argon2id$v=19$…`.
    Hashed(String),
}

/// Verifies passwords with bounded concurrency and caches successes.
pub(crate) struct PasswordChecker {
    key: hmac::Key,
    pub(super) permits: Arc<Semaphore>,
    /// Hashed for unknown and plaintext users, to equalize timing.
    decoy: RwLock<Option<String>>,
}

/// Timed out waiting for a hashing permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Busy;

/// Hashes a password with a random salt, for `security.users`.
///
/// # Errors
/// Fails if the system's random number generator is unavailable.
pub(crate) fn hash(password: &str) -> Result<String, argon2::password_hash::Error> {
    Ok(Argon2::default().hash_password(password.as_bytes())?.to_string())
}

impl PasswordChecker {
    /// Creates a checker without a decoy.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub(crate) fn new() -> Result<Self, ring::error::Unspecified> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())?;
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_HASHES));
        Ok(PasswordChecker { key, permits, decoy: RwLock::default() })
    }

    /// Uses the first hash in `configured` as the decoy.
    pub(crate) fn choose_decoy<'a>(&self, mut configured: impl Iterator<Item = &'a str>) {
        *self.decoy.write() = configured.find(|password| is_hash(password)).map(str::to_owned);
    }

    /// Converts a configured password into the form that [`Self::verify`] takes.
    pub(crate) fn prepare(&self, configured: &str) -> Password {
        let stored = if is_hash(configured) {
            Stored::Hashed(configured.to_owned())
        } else {
            Stored::Plaintext(self.tag(configured))
        };
        Password { stored, verified: OnceLock::new() }
    }

    /// Compares `candidate` with the verified password. Returns `None` if there is none yet.
    pub(crate) fn matches_cached(&self, password: Option<&Password>, candidate: &str) -> Option<bool> {
        password?.verified.get().map(|tag| self.matches(tag, candidate))
    }

    /// Checks `candidate` against `password`, which is `None` for an unknown user.
    ///
    /// `start_verification` runs after the wait for a permit, because concurrent attempts may have
    /// used up the failed-login limit by then.
    ///
    /// # Errors
    /// Returns [`Busy`] if the wait times out, or the error from `start_verification`.
    pub(crate) async fn verify<E: From<Busy>>(
        &self,
        password: Option<&Password>,
        candidate: &str,
        start_verification: impl Fn() -> Result<(), E>,
    ) -> Result<bool, E> {
        let stored = password.map(|password| &password.stored);
        let plaintext_matches = match stored {
            Some(Stored::Plaintext(tag)) => Some(self.matches(tag, candidate)),
            Some(Stored::Hashed(_)) | None => None,
        };
        let hash = match stored {
            Some(Stored::Hashed(hash)) => Some(hash.clone()),
            Some(Stored::Plaintext(_)) | None => self.decoy.read().clone(),
        };
        let is_valid = match hash {
            None => {
                start_verification()?;
                plaintext_matches.unwrap_or(false)
            }
            Some(hash) => {
                let permit =
                    tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(&self.permits).acquire_owned()).await;
                let Ok(Ok(permit)) = permit else { return Err(Busy.into()) };
                start_verification()?;
                if self.matches_cached(password, candidate) == Some(true) {
                    // A concurrent request verified the same credentials during the wait.
                    return Ok(true);
                }
                let guess = candidate.to_owned();
                let computed = tokio::task::spawn_blocking(move || {
                    let is_valid = PasswordHash::new(&hash)
                        .is_ok_and(|hash| Argon2::default().verify_password(guess.as_bytes(), &hash).is_ok());
                    // The task owns the permit, because it keeps running if the caller disconnects.
                    (is_valid, permit)
                });
                let is_valid = computed.await.is_ok_and(|(is_valid, _permit)| is_valid);
                plaintext_matches.unwrap_or(is_valid && password.is_some())
            }
        };
        if is_valid && let Some(password) = password {
            password.verified.get_or_init(|| self.tag(candidate));
        }
        Ok(is_valid)
    }

    /// Returns a keyed hash by which a password is recognized.
    fn tag(&self, password: &str) -> hmac::Tag {
        hmac::sign(&self.key, password.as_bytes())
    }

    /// Compares in constant time.
    fn matches(&self, tag: &hmac::Tag, candidate: &str) -> bool {
        hmac::verify(&self.key, candidate.as_bytes(), tag.as_ref()).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checker(configured: &str) -> PasswordChecker {
        let passwords = PasswordChecker::new().unwrap();
        passwords.choose_decoy([configured].into_iter());
        passwords
    }

    #[tokio::test]
    async fn verifies_plaintext_and_hashed_passwords() {
        let hashed = hash("pass wörd").unwrap();
        assert!(is_hash(&hashed), "{hashed}");
        assert_ne!(hash("pass wörd").unwrap(), hashed, "hashes should be salted");
        for configured in ["pass wörd", hashed.as_str()] {
            let passwords = checker(configured);
            let password = passwords.prepare(configured);
            for (candidate, expected) in [
                ("pass wörd", true),
                ("pass word", false),
                ("", false),
                ("pass wörd ", false),
                (&*hashed, false),
            ] {
                let is_valid = passwords.verify(Some(&password), candidate, || Ok::<(), Busy>(())).await;
                assert_eq!(is_valid, Ok(expected), "{configured} {candidate}");
            }
            assert_eq!(passwords.verify(None, "pass wörd", || Ok::<(), Busy>(())).await, Ok(false));
            assert_eq!(passwords.matches_cached(Some(&password), "pass wörd"), Some(true));
            assert_eq!(passwords.matches_cached(Some(&password), "pass word"), Some(false));
            assert_eq!(passwords.matches_cached(None, "pass wörd"), None);
        }
    }

    #[test]
    fn abandoned_hash_keeps_its_permit() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        let _context = runtime.enter();
        // Occupy the only blocking thread, so that the hash cannot finish.
        let (_release, blocked) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || blocked.recv());
        let passwords = checker(&hash("right").unwrap());
        let abandoned = passwords.verify(None, "wrong", || Ok::<(), Busy>(()));
        assert_eq!(futures_util::FutureExt::now_or_never(abandoned), None);
        assert_eq!(passwords.permits.available_permits(), MAX_CONCURRENT_HASHES - 1);
    }

    #[tokio::test]
    async fn rechecks_cache_after_waiting() {
        let hashed = hash("right").unwrap();
        let passwords = checker(&hashed);
        let password = passwords.prepare(&hashed);
        let permits = passwords.permits.acquire_many(2).await.unwrap();
        // The password is wrong, so only the cache entry added during the wait can make it pass.
        let waiting = passwords.verify(Some(&password), "known", || Ok::<(), Busy>(()));
        let meanwhile = async {
            password.verified.get_or_init(|| passwords.tag("known"));
            drop(permits);
        };
        let (is_valid, ()) = tokio::join!(waiting, meanwhile);
        assert_eq!(is_valid, Ok(true));
    }
}
