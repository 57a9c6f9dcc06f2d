//! An HTTP server that is not a coordinator.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Answers every request with `head` and `body` until the runtime ends. Returns its port.
///
/// `head` is the status, such as `404 Not Found`, and may be followed by header lines.
pub async fn start_web_server(head: &str, body: &str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let length = body.len();
    let response = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let _head = socket.read(&mut request).await;
            let _sent = socket.write_all(response.as_bytes()).await;
            // Closing with unread input would reset the connection.
            while socket.read(&mut request).await.is_ok_and(|length| length > 0) {}
        }
    });
    port
}
