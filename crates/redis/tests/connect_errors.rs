//! Errors for URLs that point to something other than a usable Redis server.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use rsc_redis::{ConnectionSettings, Deployment, RedisClientError, RedisMode, ServerError, SettingNames};
use tokio::time::Instant;

/// Starts a server that runs `handler` for each connection.
fn listen(handler: impl Fn(TcpStream) + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (Ok(client), handler) = (client, handler.clone()) else { return };
            client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            std::thread::spawn(move || handler(client));
        }
    });
    address
}

/// Reads up to a newline or the end of the stream.
fn read_line(client: &mut TcpStream) -> Vec<u8> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    while !line.ends_with(b"\n") && client.read(&mut byte).is_ok_and(|read| read == 1) {
        line.push(byte[0]);
    }
    line
}

/// Starts a server that sends `greeting`, reads a line, sends `response` and closes.
fn service(greeting: &'static [u8], response: &'static [u8]) -> SocketAddr {
    listen(move |mut client| {
        let _ = client.write_all(greeting);
        read_line(&mut client);
        let _ = client.write_all(response);
        let _ = client.shutdown(Shutdown::Write);
        // Unread input would cause a TCP reset that discards the response.
        let _ = client.read_to_end(&mut Vec::new());
    })
}

async fn connect_error(scheme: &str, address: SocketAddr) -> RedisClientError {
    let mut settings = ConnectionSettings::new(format!("{scheme}://{address}"));
    settings.connect_timeout = Duration::from_secs(8);
    settings.names = SettingNames::CONFIG_KEYS;
    let deployment = Deployment::new(&settings).unwrap();
    deployment.client.connect(Instant::now() + Duration::from_secs(10)).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_banner_of_other_service() {
    // Like `python3 -m http.server`, which treats a one-word line as HTTP/0.9 and sends no status
    // line.
    let web = listen(|mut client| {
        let line = read_line(&mut client);
        if line.split(|byte| *byte == b' ').count() < 2 {
            let _ = client.write_all(b"<!DOCTYPE HTML>\n<html lang=\"en\">\n<p>Error code: 400</p></html>\n");
        }
        let _ = client.shutdown(Shutdown::Write);
        let _ = client.read_to_end(&mut Vec::new());
    });
    for (address, banner) in [
        (web, "<!DOCTYPE HTML>"),
        (service(b"", b"HTTP/1.1 400 Bad Request\r\nServer: x\r\n\r\n"), "HTTP/1.1 400 Bad Request"),
        (
            service(b"SSH-2.0-OpenSSH_9.2p1\r\n", b"Invalid SSH identification string.\r\n"),
            "SSH-2.0-OpenSSH_9.2p1",
        ),
        (service(b"220 mx.example ESMTP\r\n", b"500 Error: bad syntax\r\n"), "220 mx.example ESMTP"),
        (service(b"\x4a\x00\x00\x00\x0a8.0.33\x00\x17\x00\x00\x00", b"\x07\x00\x00\x01"), "8.0.33"),
    ] {
        let error = connect_error("redis", address).await;
        let RedisClientError::Misconfigured(reason) = &error else { panic!("{banner}: {error:?}") };
        for part in [&address.to_string(), banner, "does not speak the Redis protocol", "redis.urls"] {
            assert!(reason.to_string().contains(part), "{part}: {reason}");
        }
    }
    // An echo server and a POP3 server both send valid RESP.
    let echo = listen(|mut client| {
        let mut message = [0; 4096];
        while let Ok(read @ 1..) = client.read(&mut message) {
            let _ = client.write_all(&message[..read]);
        }
    });
    let mail = listen(|mut client| {
        let _ = client.write_all(b"+OK POP3 ready\r\n");
        while !read_line(&mut client).is_empty() {
            let _ = client.write_all(b"-ERR unknown command\r\n");
        }
    });
    for address in [echo, mail] {
        let error = connect_error("redis", address).await;
        let RedisClientError::Misconfigured(reason) = &error else { panic!("{error:?}") };
        assert!(
            reason.to_string().contains("does not speak the Redis protocol")
                && reason.to_string().contains(&address.to_string()),
            "{reason}"
        );
    }
    // Unprintable bytes are not included in the message.
    let error = connect_error("redis", service(b"\x01\x02\x1b", b"")).await;
    assert!(error.to_string().contains("binary data"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_or_silent_server_is_not_reported_as_other_service() {
    let full = service(b"-ERR max number of clients reached\r\n", b"");
    let error = connect_error("redis", full).await.to_string();
    assert!(error.contains("max number of clients") && !error.contains("Redis protocol"), "{error}");
    let silent = listen(drop);
    let error = connect_error("redis", silent).await;
    assert_matches!(error, RedisClientError::Unavailable(_));
    assert!(error.to_string().contains("rediss://"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_server_is_reported_as_maxclients() {
    let full = service(b"-ERR max number of clients reached\r\n", b"");
    // With TLS, a full Redis closes the connection without a message.
    let full_with_tls = listen(drop);
    for url in [
        format!("redis://{full}"),
        format!("redis://{full}/1"),
        format!("redis://anna:secret@{full}"),
        format!("rediss://{full_with_tls}"),
    ] {
        let mut settings = ConnectionSettings::new(&url);
        settings.connect_timeout = Duration::from_secs(8);
        let deployment = Deployment::new(&settings).unwrap();
        let error = deployment.client.connect(Instant::now() + Duration::from_secs(10)).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("maxclients") && !text.contains("redis://"), "{url}: {text}");
        assert!(!matches!(error, RedisClientError::Misconfigured(_)), "{url}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_tls_mismatch() {
    // A TLS server replies to plaintext with an alert.
    let error = connect_error("redis", service(b"", b"\x15\x03\x01\x00\x02\x02\x46")).await;
    let RedisClientError::Misconfigured(reason) = &error else { panic!("{error:?}") };
    assert!(
        reason.to_string().contains("requires TLS") && reason.to_string().contains("rediss://"),
        "{reason}"
    );

    // Over TLS, the hint must question the port instead of suggesting TLS.
    let plain = service(b"-ERR unknown command\r\n", b"");
    // Like a plaintext Redis, which treats the handshake as an incomplete command.
    let waits = listen(|mut client| {
        let _ = client.read_to_end(&mut Vec::new());
    });
    let mut settings = ConnectionSettings::new(format!("rediss://{waits}"));
    settings.names = SettingNames::CONFIG_KEYS;
    let deployment = Deployment::new(&settings).unwrap();
    let soon = Instant::now() + Duration::from_millis(300);
    let error = deployment.client.connect(soon).await.unwrap_err().to_string();
    assert!(error.contains("accepts TLS on this port"), "{error}");
    let hangs_up = listen(|mut client| {
        let _ = client.read(&mut [0; 1]);
    });
    for address in [plain, hangs_up] {
        let error = connect_error("rediss", address).await.to_string();
        assert!(error.contains("accepts TLS on this port"), "{error}");
        assert!(!error.contains("rediss://"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn caches_probe_result() {
    let accepted = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = accepted.clone();
    let address = listen(move |mut client| {
        counted.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let _ = client.write_all(b"220 mx.example ESMTP\r\n");
        let _ = client.shutdown(Shutdown::Write);
        let _ = client.read_to_end(&mut Vec::new());
    });
    let settings = ConnectionSettings::new(format!("redis://{address}"));
    let deployment = Deployment::new(&settings).unwrap();
    for _ in 0..3 {
        let error = deployment.client.connect(Instant::now() + Duration::from_secs(10)).await.unwrap_err();
        assert!(error.to_string().contains("220 mx.example"), "{error}");
        deployment.client.reset_backoff();
    }
    let accepted = accepted.load(std::sync::atomic::Ordering::SeqCst);
    assert_eq!(accepted, 4, "three attempts and one probe");
}

#[tokio::test(flavor = "multi_thread")]
async fn suggests_tls_only_for_a_port_that_has_never_answered() {
    let silent_after = |first_reply: &'static [u8]| {
        listen(move |mut client| {
            let _ = client.write_all(first_reply);
            let _ = client.read_to_end(&mut Vec::new());
        })
    };
    for (address, mode, suggests_tls) in [
        (silent_after(b""), RedisMode::Standalone, true),
        (silent_after(b""), RedisMode::Cluster, true),
        (silent_after(b""), RedisMode::Sentinel { master: "m".to_owned() }, true),
        (silent_after(b"+OK\r\n"), RedisMode::Standalone, false),
    ] {
        let settings = ConnectionSettings { mode, ..ConnectionSettings::new(format!("redis://{address}")) };
        let deployment =
            Deployment::new(&ConnectionSettings { connect_timeout: Duration::from_millis(600), ..settings });
        let soon = Instant::now() + Duration::from_millis(500);
        let error = deployment.unwrap().client.connect(soon).await.unwrap_err();
        assert_matches!(error, RedisClientError::Unavailable(_));
        assert_eq!(error.to_string().contains("rediss://"), suggests_tls, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_tells_a_passing_state_from_a_wrong_setting() {
    const BUSY: &str = "-BUSY Redis is busy running a script.\r\n";
    for (login, database, reply, hint) in [
        ("", 1, BUSY, None),
        ("", 1, "-LOADING Redis is loading the dataset in memory\r\n", None),
        (":secret@", 0, BUSY, None),
        ("", 1, "-ERR DB index is out of range\r\n", Some("check")),
        ("", 1, "-NOPERM No permissions to access database\r\n", Some("allow the user to SELECT")),
        ("", 1, "-NOAUTH Authentication required.\r\n", Some("redis.password")),
        (":secret@", 0, "-ERR unknown command 'AUTH', with args 'secret'\r\n", Some("redis.password")),
    ] {
        // Answers every command alike.
        let address = listen(move |mut client| {
            while let Some(first) = read_line(&mut client).first() {
                if *first == b'*' {
                    let _ = client.write_all(reply.as_bytes());
                }
            }
        });
        let mut settings = ConnectionSettings::new(format!("redis://{login}{address}/{database}"));
        settings.names = SettingNames::CONFIG_KEYS;
        let deployment = Deployment::new(&settings).unwrap();
        let error = deployment.client.connect(Instant::now() + Duration::from_secs(10)).await.unwrap_err();
        let text = error.to_string();
        let is_expected = match hint {
            Some(hint) => matches!(error, RedisClientError::Misconfigured(_)) && text.contains(hint),
            None => error.server_error().is_some_and(ServerError::is_transient),
        };
        assert!(is_expected && !text.contains("secret"), "{reply}: {error:?}");
    }
}
