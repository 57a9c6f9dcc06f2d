//! One HTTP connection to a coordinator.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, IF_NONE_MATCH};
use hyper::http::request::Builder;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rsc_protocol::will::{SEGMENT_SIZE, WillRequest};
use serde::de::DeserializeOwned;
use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};

const TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    authorization: Option<String>,
}

impl Connection {
    /// Connects to a loopback port. Every request carries the `authorization` header, if given.
    pub(crate) async fn open(port: u16, authorization: Option<&str>) -> Result<Self> {
        Self::over(TcpStream::connect(("127.0.0.1", port)).await?, authorization).await
    }

    /// Leaves a will at `path`, which lasts as long as the returned body. It names no real incarnation.
    pub(crate) async fn leave_will(port: u16, authorization: Option<&str>, path: &str) -> Result<Incoming> {
        let socket = TcpSocket::new_v4()?;
        SockRef::from(&socket).set_tcp_mss(SEGMENT_SIZE)?;
        let stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
        let segment_size = SockRef::from(&stream).tcp_mss()?;
        let mut connection = Self::over(stream, authorization).await?;
        let will = serde_json::to_vec(&WillRequest::new(path.to_owned(), segment_size))?;
        let request =
            connection.complete(Request::post(path).header(CONTENT_TYPE, "application/json"), will)?;
        let response = connection.sender.send_request(request).await?;
        ensure!(response.status().is_success(), "{path}: {}", response.status());
        Ok(response.into_body())
    }

    async fn over(stream: TcpStream, authorization: Option<&str>) -> Result<Self> {
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Connection { sender, authorization: authorization.map(str::to_owned) })
    }

    /// Posts JSON; any status but success is an error.
    pub(crate) async fn post<T: DeserializeOwned>(&mut self, path: &str, json: Vec<u8>) -> Result<T> {
        let request = Request::post(path).header(CONTENT_TYPE, "application/json");
        Ok(serde_json::from_slice(self.send(request, json).await?.body())?)
    }

    /// Posts JSON, and returns the response whatever its status.
    pub(crate) async fn try_post(&mut self, path: &str, json: Vec<u8>) -> Result<Response<Bytes>> {
        let request = self.complete(Request::post(path).header(CONTENT_TYPE, "application/json"), json)?;
        self.exchange(request).await
    }

    /// Sends a `GET`, conditional if `etag` is given. Any status but success or 304 is an error.
    pub(crate) async fn get(&mut self, path: &str, etag: Option<&str>) -> Result<Response<Bytes>> {
        let request =
            etag.into_iter().fold(Request::get(path), |request, etag| request.header(IF_NONE_MATCH, etag));
        self.send(request, Vec::new()).await
    }

    fn complete(&self, mut request: Builder, body: Vec<u8>) -> Result<Request<Full<Bytes>>> {
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        Ok(request.header(HOST, "127.0.0.1").body(Full::new(Bytes::from(body)))?)
    }

    async fn exchange(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
        let result = async {
            self.sender.ready().await?;
            let (head, body) = self.sender.send_request(request).await?.into_parts();
            anyhow::Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
        };
        tokio::time::timeout(TIMEOUT, result).await.context("request timed out")?
    }

    async fn send(&mut self, request: Builder, body: Vec<u8>) -> Result<Response<Bytes>> {
        let request = self.complete(request, body)?;
        let uri = request.uri().clone();
        let response = self.exchange(request).await?;
        let status = response.status();
        if !status.is_success() && status != StatusCode::NOT_MODIFIED {
            bail!("{uri}: {status} {}", String::from_utf8_lossy(response.body()));
        }
        Ok(response)
    }
}
