//! Identifies a peer by its first bytes after a failed connection attempt.
//!
//! redis-rs closes a connection whose replies it cannot parse, without reporting their content.

use std::io;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

const MAX_READ_BYTES: usize = 64;
const MAX_BANNER_LEN: usize = 48;
/// Shortest run of printable bytes that counts as text.
const MIN_BANNER_LEN: usize = 4;
/// An inline command that gets a reply even without authentication. The blank line makes an HTTP
/// server respond too.
const PING: &[u8] = b"PING\r\n\r\n";
/// Limits probing, so that failing attempts do not each open a second connection.
const CACHE_TTL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The peer was silent or replied like Redis.
    Inconclusive,
    /// A Redis server rejected the connection with this message.
    Rejected(String),
    /// The peer sent a TLS alert.
    RequiresTls,
    /// Another service replied with this banner.
    NotRedis(String),
}

#[derive(Clone, Debug)]
pub(crate) struct CachedProbe {
    at: Instant,
    pub(crate) result: ProbeResult,
}

impl CachedProbe {
    pub(crate) fn now(result: ProbeResult) -> Self {
        CachedProbe { at: Instant::now(), result }
    }

    pub(crate) fn is_fresh(&self) -> bool {
        self.at.elapsed() < CACHE_TTL
    }
}

/// Returns whether the peer replies to `PING` like Redis. The caller must apply a timeout.
pub(crate) async fn is_plaintext_redis<S>(mut stream: S) -> bool
where
    S: Unpin + AsyncRead + AsyncWrite,
{
    let mut bytes = Vec::with_capacity(MAX_READ_BYTES);
    if stream.write_all(PING).await.is_err() {
        return false;
    }
    while bytes.len() < MAX_READ_BYTES && !bytes.contains(&b'\n') {
        let mut more = (&mut stream).take((MAX_READ_BYTES - bytes.len()) as u64);
        match more.read_buf(&mut bytes).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => break,
        }
    }
    [&b"+PONG"[..], b"-NOAUTH", b"-LOADING", b"-DENIED"].iter().any(|word| bytes.starts_with(word))
}

/// Waits a third of `time_limit` for a greeting, then sends `PING` and classifies the reply.
///
/// # Errors
/// Returns the error of the first read, which over TLS may be a rejected client certificate.
pub(crate) async fn probe<S>(mut stream: S, time_limit: Duration) -> io::Result<ProbeResult>
where
    S: Unpin + AsyncRead + AsyncWrite,
{
    let until = tokio::time::Instant::now() + time_limit;
    let mut bytes = Vec::with_capacity(MAX_READ_BYTES);
    if let Ok(read) =
        timeout(time_limit / 3, (&mut stream).take(MAX_READ_BYTES as u64).read_buf(&mut bytes)).await
    {
        read?;
        return Ok(classify(&bytes, true));
    }
    if stream.write_all(PING).await.is_ok() {
        // On a timeout or error, classify the bytes received so far.
        while bytes.len() < MAX_READ_BYTES && !bytes.contains(&b'\n') {
            let mut more = (&mut stream).take((MAX_READ_BYTES - bytes.len()) as u64);
            match tokio::time::timeout_at(until, more.read_buf(&mut bytes)).await {
                Ok(Ok(1..)) => {}
                Ok(Ok(0) | Err(_)) | Err(_) => break,
            }
        }
    }
    Ok(classify(&bytes, false))
}

/// `unsolicited` means that the peer sent first, which Redis only does to reject a connection.
fn classify(bytes: &[u8], unsolicited: bool) -> ProbeResult {
    match bytes {
        [] => ProbeResult::Inconclusive,
        [0x15, 0x03, ..] => ProbeResult::RequiresTls,
        [b'-', bytes @ ..] if unsolicited && bytes.first().is_some_and(u8::is_ascii_uppercase) => {
            ProbeResult::Rejected(printable(bytes))
        }
        _ if !unsolicited && starts_like_redis(bytes) => ProbeResult::Inconclusive,
        _ => ProbeResult::NotRedis(printable(bytes)),
    }
}

fn starts_like_redis(bytes: &[u8]) -> bool {
    match bytes {
        [b'+' | b'-' | b'_' | b'#' | b',' | b'(', ..] => true,
        [b'$' | b'*' | b':' | b'%' | b'~' | b'!' | b'=' | b'>' | b'|', second, ..] => {
            second.is_ascii_digit() || matches!(second, b'-' | b'?' | b'+')
        }
        _ => false,
    }
}

/// Returns the first printable run of at least [`MIN_BANNER_LEN`] bytes, or else the longest.
fn printable(bytes: &[u8]) -> String {
    let pieces = || bytes.split(|byte| !matches!(byte, b' '..=b'~')).map(<[u8]>::trim_ascii);
    let banner = pieces().find(|piece| piece.len() >= MIN_BANNER_LEN);
    let piece = banner.or_else(|| pieces().max_by_key(|piece| piece.len())).unwrap_or_default();
    piece.iter().map(|byte| char::from(*byte)).take(MAX_BANNER_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_peer_by_first_bytes() {
        let other = |text: &str| ProbeResult::NotRedis(text.to_owned());
        let rejected = |text: &str| ProbeResult::Rejected(text.to_owned());
        for (bytes, unsolicited, result) in [
            (&b""[..], true, ProbeResult::Inconclusive),
            (b"+PONG\r\n", false, ProbeResult::Inconclusive),
            (b"-NOAUTH Authentication required.\r\n", false, ProbeResult::Inconclusive),
            (b"-ERR max number of clients reached\r\n", true, rejected("ERR max number of clients reached")),
            (
                b"-DENIED Redis is running in protected mode",
                true,
                rejected("DENIED Redis is running in protected mode"),
            ),
            (b"*2\r\n", false, ProbeResult::Inconclusive),
            (b"\x15\x03\x01\x00\x02\x02\x46", false, ProbeResult::RequiresTls),
            (b"SSH-2.0-OpenSSH_9.2p1 Debian\r\n", true, other("SSH-2.0-OpenSSH_9.2p1 Debian")),
            (b"+OK POP3 ready\r\n", true, other("+OK POP3 ready")),
            (b"* OK IMAP4 ready\r\n", false, other("* OK IMAP4 ready")),
            (b"\x4a\x00\x00\x00\x0a8.0.33\x00\x01", true, other("8.0.33")),
            (b"\x01\x02", true, other("")),
            (b"\r\n\r\n  a\x1b[31mb", false, other("[31mb")),
        ] {
            assert_eq!(classify(bytes, unsolicited), result, "{:?}", bytes.escape_ascii().to_string());
        }
        let ProbeResult::NotRedis(shown) = classify(&[b'x'; 64], true) else { panic!() };
        assert_eq!(shown.len(), MAX_BANNER_LEN);
    }
}
