//! `rsc sidecar --child`, which the Node package starts as its child process (ADR 0022).
//!
//! - Descriptor 3 is a Unix socket that carries lines in both directions: a `Request` from the parent, or an
//!   `Event` to it. Its end means that the parent has ended, with all its handlers.
//! - Standard error carries the log as JSON lines, which the parent passes to the application's logger.
//! - Standard output is the parent's own standard error. It gets the warnings and errors once the parent has ended.
//! - Standard input is a Unix socket that only holds the wills, or `/dev/null` if the parent cannot hold them.

mod consumer;
mod frames;
mod group;
mod parent;
mod settings;
mod wills;

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt;
use listenfd::ListenFd;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use rsc_client::group::Group;
use rsc_client::producer::{Producer, PublishError, Published};
use rsc_process::client::status::install_recorder;
use rsc_process::logging::{LogFormat, keep_only_warnings};
use rustix::io::Errno;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::consumer::Control;
use self::frames::{Batches, Failure, Publish, Request};
use self::group::Operation;
use self::parent::Parent;
use self::settings::Settings;
use self::wills::SharedWills;

/// A terminal, nodemon and systemd send these to the parent too, which decides what they mean.
const IGNORED_SIGNALS: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];
/// How long the consumers may take to leave their groups once the parent has gone. After that, their
/// wills or leases apply.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The application's loggers have levels of their own. The parent also keeps a handler's error until the line
/// about it arrives, which may be at the debug level.
const LOG_FILTER: &str = "warn,rsc_client=debug,rsc_redis=debug";
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The parent's clients, each under the ID of the request that opened it.
type Clients = Arc<Mutex<HashMap<u64, Client>>>;

#[derive(Clone)]
enum Client {
    Consumer(Arc<Control>),
    Producer(Producer),
    Group(Box<Group>),
}

struct Child {
    parent: Arc<Parent>,
    clients: Clients,
    wills: Option<Arc<SharedWills>>,
    metrics: PrometheusHandle,
    consumers: JoinSet<()>,
    requests: JoinSet<()>,
}

/// Returns whether this is the process's command line.
///
/// It is not one of clap's commands, because usage errors and completions would offer it.
pub fn is_requested() -> bool {
    std::env::args_os().skip(1).eq(["sidecar", "--child"])
}

/// Serves the parent until it sends `Close` or ends, and returns the exit code.
///
/// # Errors
/// Fails if descriptor 3 is not a Unix socket, or if the parent sends an invalid line.
pub fn run() -> anyhow::Result<ExitCode> {
    // This changes the environment, so it must precede the first thread.
    let socket = take_socket().context("descriptor 3 is not a Unix socket")?;
    // All calls pass through one socket, so further threads would only wake each other for every line.
    // Each client has a thread of its own for its heartbeats.
    let runtime = tokio::runtime::Builder::new_current_thread();
    rsc_process::client::block_on_runtime(runtime, LogFormat::Json, LOG_FILTER, serve(socket))
}

async fn serve(socket: StdUnixStream) -> anyhow::Result<ExitCode> {
    for ignored in IGNORED_SIGNALS {
        // The handler stays installed when the listener is dropped.
        drop(signal(SignalKind::from_raw(ignored.as_raw())).context("failed to install signal handlers")?);
    }
    let (input, output) = UnixStream::from_std(socket)?.into_split();
    let wills = SharedWills::new(io::stdin()).inspect_err(|error| {
        let is_unwanted = Errno::from_io_error(error) == Some(Errno::NOTSOCK);
        if !is_unwanted && error.kind() != io::ErrorKind::Unsupported {
            tracing::warn!(%error, "crash detection is off: failed to share its sockets with the parent");
        }
    });
    let mut child = Child {
        parent: Arc::new(Parent::new(output)),
        clients: Clients::default(),
        wills: wills.ok().map(Arc::new),
        metrics: install_recorder()?,
        consumers: JoinSet::new(),
        requests: JoinSet::new(),
    };
    let mut lines = BufReader::with_capacity(READ_BUFFER_BYTES, input).lines();
    // A parent that dies can also reset the socket, or leave half a line.
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok(Request::Close {}) => {
                child.finish().await;
                return Ok(ExitCode::SUCCESS);
            }
            Ok(request) => child.dispatch(request),
            Err(error) if error.is_eof() => break,
            // The parent's handlers are still running, so the consumers must not leave their groups.
            Err(error) => anyhow::bail!("invalid request from the parent at column {}", error.column()),
        }
    }
    // The parent was the reader of standard error, and applied the application's log level.
    keep_only_warnings();
    let _ = rustix::stdio::dup2_stderr(io::stdout());
    child.finish().await;
    Ok(ExitCode::SUCCESS)
}

/// Takes descriptor 3, which the parent announces with `LISTEN_FDS=1`.
fn take_socket() -> io::Result<StdUnixStream> {
    // `listenfd` calls every Unix stream socket a listener, even a connected one.
    let inherited = ListenFd::from_env().take_unix_listener(0)?.ok_or(io::ErrorKind::NotFound)?;
    let socket = StdUnixStream::from(OwnedFd::from(inherited));
    socket.set_nonblocking(true)?;
    Ok(socket)
}

impl Child {
    /// Never waits, so that a slow request cannot delay the result of a handler.
    fn dispatch(&mut self, request: Request) {
        while self.requests.try_join_next().or_else(|| self.consumers.try_join_next()).is_some() {}
        if let Request::Consume { settings, .. }
        | Request::Produce { settings, .. }
        | Request::OpenGroup { settings, .. } = &request
        {
            settings.adopt_trust();
        }
        match request {
            Request::Consume { id, group, batches, settings } => self.consume(id, group, batches, settings),
            Request::Produce { id, settings } => self.produce(id, settings),
            Request::Publish(publish) => self.publish(publish),
            Request::OpenGroup { id, group, settings } => {
                self.parent.reply(id, self.open_group(id, group, settings));
            }
            Request::Key { id, client, key, operation } => self.call_group(id, client, key.0, operation),
            Request::Stop { client } => self.stop(client),
            Request::Health { id, client } => self.parent.reply(id, Ok(json!(self.not_ready_reason(client)))),
            Request::Metrics { id } => self.parent.reply(id, Ok(self.metrics.render().into())),
            Request::Aborted { call } => self.parent.confirm_abort(call),
            Request::Ended { call, outcome } => self.parent.end_call(call, outcome),
            // `serve` handles it.
            Request::Close {} => {}
        }
    }

    fn consume(&mut self, id: u64, group: String, batches: Option<Batches>, settings: Settings) {
        let settings = match settings.into_consumer(group, self.wills.clone()) {
            Ok(settings) => settings,
            Err(failure) => return self.parent.reply(id, Err(failure)),
        };
        let control = Arc::new(Control::new(settings.may_outlive_parent));
        self.clients.lock().insert(id, Client::Consumer(Arc::clone(&control)));
        let running = consumer::run(id, settings.builder, batches, control, Arc::clone(&self.parent));
        let clients = Arc::clone(&self.clients);
        self.consumers.spawn(async move {
            running.await;
            clients.lock().remove(&id);
        });
    }

    fn produce(&mut self, id: u64, settings: Settings) {
        let clients = Arc::clone(&self.clients);
        self.reply_later(id, async move {
            let producer = settings.into_producer()?.start().await?;
            clients.lock().insert(id, Client::Producer(producer));
            Ok(Value::Null)
        });
    }

    fn publish(&mut self, request: Publish) {
        let Some(Client::Producer(producer)) = self.client(request.client) else {
            return self.parent.reply(request.id, Err(PublishError::Closed.into()));
        };
        self.reply_later(request.id, async move {
            let outcomes = producer.publish_batch(request.into_messages()).await;
            let results = outcomes.into_iter().map(|outcome| match outcome {
                Ok(Published { shard, stream_key, id }) => {
                    json!({ "shard": shard, "streamKey": stream_key, "id": id })
                }
                Err(error) => json!(Failure::from(error)),
            });
            Ok(results.collect())
        });
    }

    fn open_group(&self, id: u64, group: String, settings: Settings) -> Result<Value, Failure> {
        let group = settings.into_group(group)?.build()?;
        self.clients.lock().insert(id, Client::Group(Box::new(group)));
        Ok(Value::Null)
    }

    fn call_group(&mut self, id: u64, client: u64, key: Vec<u8>, operation: Operation) {
        let Some(Client::Group(group)) = self.client(client) else {
            return self.parent.reply(id, Err(Failure::new("ClosedError", "the group client is closed")));
        };
        self.reply_later(id, async move { Ok(operation.run(&group, &key).await?) });
    }

    /// Polls `result` once before it returns, because a producer writes in the order of the first polls.
    fn reply_later(
        &mut self,
        id: u64,
        result: impl Future<Output = Result<Value, Failure>> + Send + 'static,
    ) {
        let parent = Arc::clone(&self.parent);
        let mut replying = Box::pin(async move { parent.reply(id, result.await) });
        if replying.as_mut().now_or_never().is_none() {
            self.requests.spawn(replying);
        }
    }

    fn stop(&self, client: u64) {
        match self.client(client) {
            Some(Client::Consumer(control)) => control.stop(),
            Some(Client::Producer(_) | Client::Group(_)) => drop(self.clients.lock().remove(&client)),
            None => {}
        }
    }

    fn not_ready_reason(&self, client: u64) -> Option<String> {
        match self.client(client) {
            Some(Client::Consumer(control)) => control.not_ready_reason(),
            Some(Client::Producer(producer)) => producer.health().not_ready_reason(),
            Some(Client::Group(_)) => None,
            None => Some("the client is not running".to_owned()),
        }
    }

    fn client(&self, id: u64) -> Option<Client> {
        self.clients.lock().get(&id).cloned()
    }

    /// Counts the running calls as crashed, and releases all shards.
    async fn finish(mut self) {
        // A dead handler's message should not be written after those of its key's next owner.
        self.requests.shutdown().await;
        let may_outlive_parent =
            |client: &Client| matches!(client, Client::Consumer(control) if control.may_outlive_parent);
        if self.clients.lock().values().any(may_outlive_parent) {
            // That consumer's shards must wait for the lease. The end of this process executes the others' wills,
            // which dropping their consumers would cancel.
            std::process::exit(0);
        }
        for client in self.clients.lock().values() {
            if let Client::Consumer(control) = client {
                control.stop_after_crash();
            }
        }
        self.parent.end_all_calls();
        if timeout(EXIT_TIMEOUT, self.consumers.join_all()).await.is_err() {
            tracing::warn!("the parent has ended; exiting without a confirmed leave");
        }
    }
}
