//! Bearer tokens: JSON Web Tokens, signed with HMAC-SHA-256 (protocol 8).
//!
//! `jsonwebtoken` writes, reads and judges them. Of its two cryptographic backends one builds a C library, the other brings RSA
//! and elliptic curves that nothing here uses, so the signatures are made by ring, which TLS brings anyway.

use std::time::{Duration, SystemTime};

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{self, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use ring::hmac;
use serde::{Deserialize, Serialize};

/// Makes and reads tokens of one secret.
pub(crate) struct TokenCodec {
    encoding: EncodingKey,
    decoding: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    /// The user. What roles they have is what the configuration says when the token is shown.
    pub(crate) sub: String,
    /// When it was made, seconds since 1970.
    pub(crate) iat: u64,
    /// When it ends, seconds since 1970.
    pub(crate) exp: u64,
    /// Stands for the password that it was made for: a token ends with it.
    pub(crate) cred: String,
}

/// Why a token is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenError {
    /// Its time is over.
    Expired,
    /// It is none, or another secret has signed it.
    Invalid,
}

impl TokenCodec {
    /// `secret`: every instance that has the same one accepts the tokens of the others.
    ///
    /// # Errors
    /// When the secret cannot be one.
    pub(crate) fn new(secret: &[u8], ttl: Duration) -> Result<Self, jsonwebtoken::errors::Error> {
        // Whoever was first has installed the same.
        let _installed = PROVIDER.install_default();
        let mut validation = Validation::new(Algorithm::HS256);
        // A token ends when it says so, also at an instance whose clock is ahead of the one that made it.
        validation.leeway = 0;
        // Which is the beginning of the second `exp`, not its end.
        validation.reject_tokens_expiring_in_less_than = 1;
        validation.set_required_spec_claims(&["exp", "sub"]);
        Ok(TokenCodec {
            encoding: EncodingKey::from_secret(secret)?,
            decoding: DecodingKey::from_secret(secret)?,
            validation,
            ttl,
        })
    }

    /// A token for `user`, good from now on.
    ///
    /// # Errors
    /// When it cannot be signed, which no key of ours brings about.
    pub(crate) fn issue(
        &self,
        user: &str,
        credential: &str,
    ) -> Result<(String, Claims), jsonwebtoken::errors::Error> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let claims = Claims {
            sub: user.to_owned(),
            iat: now,
            exp: now.saturating_add(self.ttl.as_secs().max(1)),
            cred: credential.to_owned(),
        };
        let token = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &self.encoding)?;
        Ok((token, claims))
    }

    /// What `token` says, if it is one of ours and good.
    ///
    /// # Errors
    /// See [`NotAccepted`].
    pub(crate) fn verify(&self, token: &str) -> Result<Claims, TokenError> {
        match jsonwebtoken::decode::<Claims>(token, &self.decoding, &self.validation) {
            Ok(decoded) => Ok(decoded.claims),
            Err(error) if matches!(error.kind(), ErrorKind::ExpiredSignature) => Err(TokenError::Expired),
            Err(_) => Err(TokenError::Invalid),
        }
    }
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
    /// Takes the same time whatever differs.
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
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::*;

    const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

    fn token_of(header: &str, claims: &str, secret: &[u8]) -> String {
        let signed = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(tag.as_ref()))
    }

    #[test]
    fn a_token_comes_back_as_it_was_made_and_only_to_its_secret() {
        let tokens = TokenCodec::new(SECRET, Duration::from_secs(60)).unwrap();
        let (token, claims) = tokens.issue("anna", "c").unwrap();
        assert_eq!(tokens.verify(&token), Ok(claims.clone()));
        assert_eq!(claims.exp - claims.iat, 60);
        assert_eq!(
            TokenCodec::new(&[7; 32], Duration::from_secs(60)).unwrap().verify(&token),
            Err(TokenError::Invalid)
        );
        assert_eq!(TokenCodec::new(SECRET, Duration::from_secs(1)).unwrap().verify(&token), Ok(claims));
    }

    /// RFC 7515 A.1.1: the signature of the example, so that other implementations read ours.
    #[test]
    fn signatures_are_those_of_the_standard() {
        let key = URL_SAFE_NO_PAD
            .decode("AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow")
            .unwrap();
        let signed = "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
        let tag = Hs256::of(&Algorithm::HS256, &key).unwrap().sign(signed.as_bytes());
        assert_eq!(URL_SAFE_NO_PAD.encode(tag), "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk");
    }

    #[test]
    fn what_is_not_ours_is_not_accepted() {
        let tokens = TokenCodec::new(SECRET, Duration::from_secs(60)).unwrap();
        let (token, _) = tokens.issue("anna", "c").unwrap();
        let head = r#"{"alg":"HS256","typ":"JWT"}"#;
        let good = r#"{"sub":"a","iat":1,"exp":99999999999,"cred":"c"}"#;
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
            token_of(head, r#"{"sub":"a","iat":1,"cred":"c"}"#, SECRET),
            token_of(head, r#"{"iat":1,"exp":99999999999,"cred":"c"}"#, SECRET),
            token_of(head, r#"{"sub":"a","iat":1,"exp":"soon","cred":"c"}"#, SECRET),
        ] {
            assert_eq!(tokens.verify(&invalid), Err(TokenError::Invalid), "{invalid}");
        }
        let expired = token_of(head, r#"{"sub":"a","iat":1,"exp":2,"cred":"c"}"#, SECRET);
        assert_eq!(tokens.verify(&expired), Err(TokenError::Expired));
    }

    #[test]
    fn a_token_is_over_from_the_second_that_it_names() {
        let tokens = TokenCodec::new(SECRET, Duration::from_secs(60)).unwrap();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        let expiring_at = |at: u64| {
            let claims = format!(r#"{{"sub":"a","iat":1,"exp":{at},"cred":"c"}}"#);
            tokens.verify(&token_of(r#"{"alg":"HS256"}"#, &claims, SECRET))
        };
        assert_eq!(expiring_at(now).map(|_| ()), Err(TokenError::Expired));
        assert!(expiring_at(now + 30).is_ok());
    }
}
