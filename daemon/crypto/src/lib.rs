//! The cryptography provider of every TLS and QUIC connection.
//!
//! It is ring, which builds in a third of the time of aws-lc-rs. It has no post-quantum key exchange.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;

#[expect(deprecated, reason = "rustls deprecates ring for its lack of post-quantum algorithms")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Returns the provider, for the builders of rustls.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// Makes the provider the default of the process, unless it already has one. Call it before building a reqwest or Redis client.
pub fn install_provider() {
    if CryptoProvider::get_default().is_none() {
        let _ = CryptoProvider::clone(&PROVIDER).install_default(); // fails only if another thread was quicker
    }
}
