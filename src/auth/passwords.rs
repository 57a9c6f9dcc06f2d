//! Passwords: in clear in the configuration, or as Argon2 hashes; comparing takes the same time whoever is asked for.

use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use moka::sync::Cache;
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::sync::Semaphore;

/// Hashes that are computed at the same time: each takes a core, and 19 MiB with the usual parameters.
const MAX_CONCURRENT_HASHES: usize = 2;
/// How long a request waits for its turn to have its password looked at.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a password that was right need not be hashed again: every request of a caller with Basic would.
const CACHE_TTL: Duration = Duration::from_secs(300);
/// Passwords that were right and are remembered, as tags of a key that is made anew at each start.
const CACHE_CAPACITY: u64 = 10_000;
/// Dearest hash that is accepted, in KiB of memory and passes over it: it is computed for everybody who knocks.
const MAX_MEMORY_KIB: u32 = 256 * 1024;
const MAX_PASSES: u32 = 20;
const MAX_LANES: u32 = 16;
/// Cheapest one.
const MIN_MEMORY_KIB: u32 = 4 * 1024;

/// One user's password.
pub(crate) enum Password {
    /// A tag of the clear one: comparing tags tells nothing about it, not even its length.
    Plaintext(hmac::Tag),
    /// A PHC string, `$argon2id$v=19$…`.
    Hashed(String),
}

/// Looks at passwords.
pub(crate) struct PasswordChecker {
    key: hmac::Key,
    verified: Cache<[u8; 32], ()>,
    permits: Semaphore,
    /// Computed for users that do not exist.
    decoy: Option<String>,
}

/// Too many passwords are waiting to be looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Busy;

/// Whether a password of the configuration is a hash.
pub(crate) fn is_hash(password: &str) -> bool {
    password.starts_with("$argon2")
}

/// What keeps a hash of the configuration from being used; the rest of a sentence about it.
///
/// # Errors
/// When it cannot be used.
pub(crate) fn check_hash(hash: &str) -> Result<(), &'static str> {
    let unreadable =
        "begins like an argon2 hash and is none: take the whole line that rsc hash-password prints";
    let parsed = PasswordHash::new(hash).map_err(|_| unreadable)?;
    argon2::Algorithm::new(parsed.algorithm.as_str()).map_err(|_| unreadable)?;
    let params = argon2::Params::try_from(&parsed).map_err(|_| unreadable)?;
    if parsed.hash.is_none() || parsed.salt.is_none() {
        return Err(unreadable);
    }
    if parsed.version.is_some_and(|version| argon2::Version::try_from(version).is_err()) {
        return Err(unreadable);
    }
    if params.m_cost() > MAX_MEMORY_KIB || params.t_cost() > MAX_PASSES || params.p_cost() > MAX_LANES {
        return Err(
            "is an argon2 hash that takes more than 256 MiB of memory, 20 passes or 16 lanes: make a cheaper one",
        );
    }
    if params.m_cost() < MIN_MEMORY_KIB {
        return Err(
            "is an argon2 hash that takes less than 4 MiB of memory, too cheap to keep guessers away",
        );
    }
    Ok(())
}

/// Hashes a password with a salt of its own, for `security.users`.
///
/// # Errors
/// When the system gives no random numbers.
pub(crate) fn hash(password: &str) -> Result<String, argon2::password_hash::Error> {
    Ok(Argon2::default().hash_password(password.as_bytes())?.to_string())
}

impl PasswordChecker {
    /// `configured`: the passwords that will be asked for.
    ///
    /// # Errors
    /// When the system gives no random numbers.
    pub(crate) fn new<'a>(
        configured: impl Iterator<Item = &'a str>,
    ) -> Result<Self, ring::error::Unspecified> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())?;
        let decoy = configured.filter(|password| is_hash(password)).map(str::to_owned).next();
        let verified = Cache::builder().max_capacity(CACHE_CAPACITY).time_to_live(CACHE_TTL).build();
        Ok(PasswordChecker { key, verified, permits: Semaphore::new(MAX_CONCURRENT_HASHES), decoy })
    }

    /// A password of the configuration.
    pub(crate) fn prepare(&self, configured: &str) -> Password {
        if is_hash(configured) {
            Password::Hashed(configured.to_owned())
        } else {
            Password::Plaintext(hmac::sign(&self.key, configured.as_bytes()))
        }
    }

    /// Whether this pair was right a short while ago: nothing has to be computed then.
    pub(crate) fn is_cached(&self, user: &str, candidate: &str) -> bool {
        self.verified.contains_key(&self.cache_key(user, candidate))
    }

    /// Whether `given` is the password; `None`: there is no such user. It takes the same time for everybody where hashes are
    /// configured. `may_try` is asked when it is this one's turn: others may have failed meanwhile.
    ///
    /// # Errors
    /// [`Busy`] when too many others wait; what `may_try` says.
    pub(crate) async fn verify<E: From<Busy>>(
        &self,
        user: &str,
        password: Option<&Password>,
        candidate: &str,
        check_limit: impl Fn() -> Result<(), E>,
    ) -> Result<bool, E> {
        let plaintext_matches = match password {
            Some(Password::Plaintext(tag)) => {
                Some(hmac::verify(&self.key, candidate.as_bytes(), tag.as_ref()).is_ok())
            }
            Some(Password::Hashed(_)) | None => None,
        };
        let hash = match password {
            Some(Password::Hashed(hash)) => Some(hash),
            Some(Password::Plaintext(_)) | None => self.decoy.as_ref(),
        };
        let is_valid = match hash {
            None => {
                check_limit()?;
                plaintext_matches.unwrap_or(false)
            }
            Some(hash) => {
                let permit = tokio::time::timeout(QUEUE_TIMEOUT, self.permits.acquire()).await;
                let Ok(Ok(_permit)) = permit else { return Err(Busy.into()) };
                check_limit()?;
                if password.is_some() && self.is_cached(user, candidate) {
                    // Of many requests that came at once with the same password, one computes.
                    return Ok(true);
                }
                let (hash, guess) = (hash.clone(), candidate.to_owned());
                let computed = tokio::task::spawn_blocking(move || {
                    PasswordHash::new(&hash)
                        .is_ok_and(|hash| Argon2::default().verify_password(guess.as_bytes(), &hash).is_ok())
                });
                let is_valid = computed.await.unwrap_or(false);
                plaintext_matches.unwrap_or(is_valid && password.is_some())
            }
        };
        if is_valid {
            self.verified.insert(self.cache_key(user, candidate), ());
        }
        Ok(is_valid)
    }

    fn cache_key(&self, user: &str, candidate: &str) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        // The length keeps ("a", "bc") and ("ab", "c") apart.
        context.update(&u64::try_from(user.len()).unwrap_or(u64::MAX).to_be_bytes());
        context.update(user.as_bytes());
        context.update(candidate.as_bytes());
        let mut tag = [0; 32];
        tag.copy_from_slice(context.sign().as_ref());
        tag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clear_and_hashed_passwords_are_right_or_wrong() {
        let hashed = hash("pass wörd").unwrap();
        assert!(is_hash(&hashed) && check_hash(&hashed).is_ok(), "{hashed}");
        assert_ne!(hash("pass wörd").unwrap(), hashed, "the salt");
        for configured in ["pass wörd", hashed.as_str()] {
            let passwords = PasswordChecker::new([configured].into_iter()).unwrap();
            let password = passwords.prepare(configured);
            for (candidate, expected) in [
                ("pass wörd", true),
                ("pass word", false),
                ("", false),
                ("pass wörd ", false),
                (&*hashed, false),
            ] {
                let is_valid =
                    passwords.verify("anna", Some(&password), candidate, || Ok::<(), Busy>(())).await;
                assert_eq!(is_valid, Ok(expected), "{configured} {candidate}");
            }
            assert_eq!(passwords.verify("nobody", None, "pass wörd", || Ok::<(), Busy>(())).await, Ok(false));
            assert!(passwords.is_cached("anna", "pass wörd"));
            assert!(!passwords.is_cached("ann", "apass wörd") && !passwords.is_cached("nobody", "pass wörd"));
        }
    }

    #[tokio::test]
    async fn of_many_at_once_with_the_same_password_one_computes() {
        let hashed = hash("right").unwrap();
        let passwords = PasswordChecker::new([hashed.as_str()].into_iter()).unwrap();
        let password = passwords.prepare(&hashed);
        let permits = passwords.permits.acquire_many(2).await.unwrap();
        // Found right while this one waits for its turn; computing would say otherwise.
        let waiting = passwords.verify("anna", Some(&password), "known", || Ok::<(), Busy>(()));
        let meanwhile = async {
            passwords.verified.insert(passwords.cache_key("anna", "known"), ());
            drop(permits);
        };
        let (is_valid, ()) = tokio::join!(waiting, meanwhile);
        assert_eq!(is_valid, Ok(true));
    }

    #[test]
    fn hashes_that_cannot_be_used_are_refused() {
        let good = hash("x").unwrap();
        for bad in [
            "$argon2",
            "$argon2id$v=19$m=19456,t=2,p=1",
            "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ",
            &good[..good.len() - 40],
            &good.replace("m=19456", "m=99999999"),
            &good.replace("t=2", "t=21"),
            &good.replace("p=1", "p=17"),
            &good.replace("m=19456", "m=256"),
            &good.replace("v=19", "v=99"),
            &good.replace("argon2id", "argon2x"),
        ] {
            assert!(check_hash(bad).is_err(), "{bad}");
        }
    }
}
