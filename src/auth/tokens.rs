//! Bearer tokens: JSON Web Tokens signed with HMAC-SHA-256.
//!
//! `jsonwebtoken`'s own backends need either a C library or unused RSA and elliptic-curve code, so
//! this module provides one based on `ring`, which TLS already requires.

use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{self, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::revocations::TokenIdentity;

/// Issues and verifies tokens for one secret.
pub(crate) struct TokenCodec {
    encoding: EncodingKey,
    decoding: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    /// The username. Roles are looked up in the configuration when the token is used.
    pub(crate) sub: String,
    /// Issue time in Unix seconds.
    pub(crate) iat: u64,
    /// Expiry time in Unix seconds.
    pub(crate) exp: u64,
    /// Fingerprint of the user's password at issue time.
    pub(crate) cred: String,
    /// A random ID, by which a logout revokes the token.
    pub(crate) jti: String,
}

impl Claims {
    /// Returns what tells this token from its user's others.
    pub(super) fn identity(&self) -> TokenIdentity {
        TokenIdentity { issued_at: self.iat, expires_at: self.exp, id: self.jti.clone() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("bearer token expired")]
    Expired,
    #[error("bearer token is malformed or was signed with a different security.token-secret")]
    Invalid,
}

impl TokenCodec {
    /// Creates a codec. Instances that share `secret` accept each other's tokens.
    ///
    /// # Errors
    /// Fails if the secret is not a valid HMAC key.
    pub(crate) fn new(secret: &[u8], ttl: Duration) -> Result<Self, jsonwebtoken::errors::Error> {
        // Fails only if this provider is already installed.
        let _installed = PROVIDER.install_default();
        let mut validation = Validation::new(Algorithm::HS256);
        // `verify` checks the expiry.
        validation.validate_exp = false;
        validation.set_required_spec_claims(&["exp", "sub"]);
        Ok(TokenCodec {
            encoding: EncodingKey::from_secret(secret)?,
            decoding: DecodingKey::from_secret(secret)?,
            validation,
            ttl,
        })
    }

    /// Issues a token for `user`, whose issue time is at least `not_before`.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub(crate) fn issue(
        &self,
        user: &str,
        credential: &str,
        not_before: u64,
    ) -> Result<(String, Claims), jsonwebtoken::errors::Error> {
        let now = unix_seconds();
        let claims = Claims {
            sub: user.to_owned(),
            iat: now.max(not_before),
            exp: now.saturating_add(self.ttl_seconds()),
            cred: credential.to_owned(),
            jti: URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>()),
        };
        let token = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &self.encoding)?;
        Ok((token, claims))
    }

    /// Returns how long a new token is valid.
    pub(crate) fn ttl_seconds(&self) -> u64 {
        self.ttl.as_secs().max(1)
    }

    /// Verifies a token and returns its claims.
    ///
    /// # Errors
    /// Fails if the token is invalid or expired.
    pub(crate) fn verify(&self, token: &str) -> Result<Claims, TokenError> {
        let claims = self.verify_signature(token)?;
        if unix_seconds() < claims.exp { Ok(claims) } else { Err(TokenError::Expired) }
    }

    /// Like [`Self::verify`], but accepts an expired token.
    ///
    /// # Errors
    /// Fails if the token is invalid.
    pub(crate) fn verify_signature(&self, token: &str) -> Result<Claims, TokenError> {
        let decoded = jsonwebtoken::decode::<Claims>(token, &self.decoding, &self.validation);
        decoded.map(|decoded| decoded.claims).map_err(|_| TokenError::Invalid)
    }
}

pub(crate) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: signer,
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

struct Hs256(hmac::Key);

impl Hs256 {
    fn of(algorithm: &Algorithm, secret: &[u8]) -> jsonwebtoken::errors::Result<Self> {
        if *algorithm != Algorithm::HS256 {
            return Err(ErrorKind::InvalidAlgorithm.into());
        }
        Ok(Hs256(hmac::Key::new(hmac::HMAC_SHA256, secret)))
    }
}

fn signer(algorithm: &Algorithm, key: &EncodingKey) -> jsonwebtoken::errors::Result<Box<dyn JwtSigner>> {
    Ok(Box::new(Hs256::of(algorithm, key.as_bytes())?))
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> jsonwebtoken::errors::Result<Box<dyn JwtVerifier>> {
    Ok(Box::new(Hs256::of(algorithm, key.try_get_as_bytes()?)?))
}

impl Signer<Vec<u8>> for Hs256 {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        Ok(hmac::sign(&self.0, message).as_ref().to_vec())
    }
}

impl JwtSigner for Hs256 {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

impl Verifier<Vec<u8>> for Hs256 {
    /// Compares in constant time.
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        hmac::verify(&self.0, message, signature).map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for Hs256 {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

    fn token_of(header: &str, claims: &str, secret: &[u8]) -> String {
        let signed = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(tag.as_ref()))
    }

    #[test]
    fn round_trips_with_same_secret_only() {
        let tokens = TokenCodec::new(SECRET, Duration::from_mins(1)).unwrap();
        let (token, claims) = tokens.issue("anna", "c", 0).unwrap();
        assert_eq!(tokens.verify(&token), Ok(claims.clone()));
        assert_eq!(claims.exp - claims.iat, 60);
        assert_eq!(
            TokenCodec::new(&[7; 32], Duration::from_mins(1)).unwrap().verify(&token),
            Err(TokenError::Invalid)
        );
        assert_eq!(TokenCodec::new(SECRET, Duration::from_secs(1)).unwrap().verify(&token), Ok(claims));
    }

    /// Test vector from RFC 7515, A.1.1.
    #[test]
    fn signature_matches_rfc_7515() {
        let key = URL_SAFE_NO_PAD
            .decode("AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow")
            .unwrap();
        let signed = "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
        let tag = Hs256::of(&Algorithm::HS256, &key).unwrap().sign(signed.as_bytes());
        assert_eq!(URL_SAFE_NO_PAD.encode(tag), "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk");
    }

    #[test]
    fn rejects_invalid_tokens() {
        let tokens = TokenCodec::new(SECRET, Duration::from_mins(1)).unwrap();
        let (token, _) = tokens.issue("anna", "c", 0).unwrap();
        let head = r#"{"alg":"HS256","typ":"JWT"}"#;
        let good = r#"{"sub":"a","iat":1,"exp":99999999999,"cred":"c","jti":"i"}"#;
        assert!(tokens.verify(&token_of(head, good, SECRET)).is_ok());
        let parts: Vec<_> = token.split('.').collect();
        for invalid in [
            String::new(),
            "x".to_owned(),
            "..".to_owned(),
            format!("{}.{}.", parts[0], parts[1]),
            format!("{}.{}.{}", parts[0], parts[2], parts[1]),
            token_of(r#"{"alg":"none"}"#, good, SECRET),
            token_of(r#"{"alg":"HS512"}"#, good, SECRET),
            token_of(r#"{"alg":"RS256"}"#, good, SECRET),
            token_of(head, good, b"wrong"),
            token_of(head, r#"{"sub":"a","iat":1,"cred":"c","jti":"i"}"#, SECRET),
            token_of(head, r#"{"iat":1,"exp":99999999999,"cred":"c","jti":"i"}"#, SECRET),
            token_of(head, r#"{"sub":"a","iat":1,"exp":99999999999,"cred":"c"}"#, SECRET),
            token_of(head, r#"{"sub":"a","iat":1,"exp":"soon","cred":"c","jti":"i"}"#, SECRET),
        ] {
            assert_eq!(tokens.verify(&invalid), Err(TokenError::Invalid), "{invalid}");
        }
        let expired = token_of(head, r#"{"sub":"a","iat":1,"exp":2,"cred":"c","jti":"i"}"#, SECRET);
        assert_eq!(tokens.verify(&expired), Err(TokenError::Expired));
        assert!(tokens.verify_signature(&expired).is_ok());
    }

    #[test]
    fn expires_at_start_of_exp_second() {
        let tokens = TokenCodec::new(SECRET, Duration::from_mins(1)).unwrap();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        let expiring_at = |at: u64| {
            let claims = format!(r#"{{"sub":"a","iat":1,"exp":{at},"cred":"c","jti":"i"}}"#);
            tokens.verify(&token_of(r#"{"alg":"HS256"}"#, &claims, SECRET))
        };
        assert_eq!(expiring_at(now).map(|_| ()), Err(TokenError::Expired));
        assert!(expiring_at(now + 30).is_ok());
    }
}
