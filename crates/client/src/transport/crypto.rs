//! rustls crypto provider setup.

/// Installs ring as the process-wide rustls crypto provider, unless one is already installed.
///
/// The `https` feature builds reqwest without a provider. Call this before creating your own
/// `reqwest::Client`, which would otherwise panic unless your features enable a provider.
pub fn install_crypto_provider() {
    // An error means that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
