//! The feature `https` and applications that use reqwest themselves.

/// Makes ring the crypto provider of this process, unless there is one.
///
/// With the feature `https` this crate builds reqwest with rustls and without a provider of its own; a `reqwest::Client` that the
/// application makes itself panics then, unless its own features bring one or this was called before.
pub fn install_crypto_provider() {
    // There is one: what was wanted.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
