//! `rsc sidecar --child`, which runs the clients of a parent process in another language.
//!
//! `docs/internals/child-process.md` describes its descriptors and frames, and ADR 0022 the reasons.

mod consumer;
mod frames;
mod group;
mod json;
mod parent;
mod settings;
mod testing;
mod wills;

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt;
use listenfd::ListenFd;
use parking_lot::Mutex;
use rsc_client::group::Group;
use rsc_client::metrics::Exporter;
use rsc_client::producer::{CallStamp, Message, Producer, ProducerFactory, PublishError};
use rsc_client::{Failure, NameStyle};
use rsc_process::logging::{LogFormat, keep_only_warnings};
use rustix::io::Errno;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::consumer::Control;
use self::frames::{Answer, Incoming};
use self::group::Operation;
use self::json::{Batches, Event, Greeting, Hello, Outcome, Request};
use self::parent::{Output, PING_INTERVAL, Parent};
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

type Input = Box<dyn AsyncRead + Send + Unpin>;

/// The way on which the frames travel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// A Unix socket on descriptor 3.
    Socket,
    /// Pipes on standard input and output.
    Stdio,
}

/// The parent's clients, each under the ID of the request that opened it.
#[derive(Clone, Default)]
struct Clients(Arc<Mutex<HashMap<u64, Client>>>);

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
    metrics: Exporter,
    consumers: JoinSet<()>,
    requests: JoinSet<()>,
}

/// Returns the transport, if the process's command line asks for a child.
///
/// It is not one of clap's commands, because usage errors and completions would offer it.
pub fn requested() -> Option<Transport> {
    let has_arguments = |arguments: &[&str]| std::env::args_os().skip(1).eq(arguments.iter().copied());
    if has_arguments(&["sidecar", "--child"]) {
        return Some(Transport::Socket);
    }
    has_arguments(&["sidecar", "--child", "--stdio"]).then_some(Transport::Stdio)
}

/// Serves the parent until it sends `Close` or ends, and returns the exit code.
///
/// # Errors
/// Fails if the descriptors do not suit the transport, or if the parent has another version or sends an invalid
/// frame.
pub fn run(transport: Transport) -> anyhow::Result<ExitCode> {
    let socket = match transport {
        // This changes the environment, so it must precede the first thread.
        Transport::Socket => Some(take_socket().context("descriptor 3 is not a Unix socket")?),
        Transport::Stdio => None,
    };
    // All calls pass through one connection, so further threads would only wake each other for every frame.
    // Each client has a thread of its own for its heartbeats.
    let runtime = tokio::runtime::Builder::new_current_thread();
    rsc_process::client::block_on_runtime(runtime, LogFormat::Json, LOG_FILTER, serve(socket))
}

async fn serve(socket: Option<StdUnixStream>) -> anyhow::Result<ExitCode> {
    for ignored in IGNORED_SIGNALS {
        // The handler stays installed when the listener is dropped.
        drop(signal(SignalKind::from_raw(ignored.as_raw())).context("failed to install signal handlers")?);
    }
    let (input, mut output) = connect(socket).context("failed to connect to the parent")?;
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
    let mut line = String::new();
    if input.read_line(&mut line).await? == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    let Greeting::Hello(hello) = serde_json::from_str(&line).context("invalid first line from the parent")?;
    let version_check = check_version(&hello);
    // The parent takes the reply for the sign that the socket of the wills is connected.
    let wills = version_check.is_ok().then(|| share_wills(&hello)).flatten();
    greet(&hello, version_check.as_ref().err(), &mut output).await;
    version_check?;
    let mut child = Child::new(hello, wills, output)?;
    // After an invalid frame, the parent's handlers are still running, so the consumers must not leave their groups.
    while let Some(frame) = Incoming::read(&mut input).await.context("invalid frame from the parent")? {
        child.forget_ended_tasks();
        match frame {
            Incoming::Done { call } => child.parent.end_call(call, Outcome::Done),
            Incoming::Publish { id, client, stamp, messages } => child.publish(id, client, stamp, messages),
            Incoming::Request(request) if matches!(*request, Request::Close {}) => {
                child.finish().await;
                return Ok(ExitCode::SUCCESS);
            }
            Incoming::Request(request) => child.dispatch(*request),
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

fn connect(socket: Option<StdUnixStream>) -> io::Result<(Input, Output)> {
    if let Some(socket) = socket {
        let (input, output) = UnixStream::from_std(socket)?.into_split();
        return Ok((Box::new(input), Box::new(output)));
    }
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
    Ok((Box::new(input), Box::new(output)))
}

/// Refuses a parent of another version, because the frames are not a stable interface.
fn check_version(Hello { name, version, .. }: &Hello) -> anyhow::Result<()> {
    let own_version = env!("CARGO_PKG_VERSION");
    anyhow::ensure!(
        version == own_version,
        "the {name} library has version {version}, but the rsc program has {own_version}; install the same \
         version of both"
    );
    Ok(())
}

/// Answers the parent's first line with a line, which a parent of any version can read.
async fn greet(hello: &Hello, refusal: Option<&anyhow::Error>, output: &mut Output) {
    let failure = refusal.map(|error| Failure::new("SidecarError", error));
    let reply = json!(Event::Reply { id: hello.id, value: None, failure: failure.as_ref() });
    // A write fails only when the parent has ended, which the reader notices too.
    let _ = output.write_all(format!("{reply}\n").as_bytes()).await;
}

/// Sends the queue of the wills to the socket that the parent has named, or else to standard input.
fn share_wills(hello: &Hello) -> Option<SharedWills> {
    let wills = match &hello.will_socket {
        Some(path) => StdUnixStream::connect(path).and_then(SharedWills::new),
        None => SharedWills::new(io::stdin()),
    };
    let warn = |error: &io::Error| {
        let is_unwanted = Errno::from_io_error(error) == Some(Errno::NOTSOCK);
        if !is_unwanted && error.kind() != io::ErrorKind::Unsupported {
            tracing::warn!(%error, "crash detection is off: failed to share its sockets with the parent");
        }
    };
    wills.inspect_err(warn).ok()
}

/// Pings the parent, and gives up its shards once it has stopped answering.
async fn watch_parent(parent: Arc<Parent>, clients: Clients) {
    loop {
        if !parent.is_frozen() {
            parent.ping();
            if parent.is_frozen() {
                clients.controls().iter().for_each(|control| control.follow_parent());
                parent.abandon_calls();
            }
        }
        sleep(PING_INTERVAL).await;
    }
}

impl Clients {
    fn insert(&self, id: u64, client: Client) {
        self.0.lock().insert(id, client);
    }

    fn remove(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    fn get(&self, id: u64) -> Option<Client> {
        self.0.lock().get(&id).cloned()
    }

    fn controls(&self) -> Vec<Arc<Control>> {
        let control_of = |client: &Client| match client {
            Client::Consumer(control) => Some(Arc::clone(control)),
            Client::Producer(_) | Client::Group(_) => None,
        };
        self.0.lock().values().filter_map(control_of).collect()
    }

    fn not_ready_reason(&self, id: u64) -> Option<String> {
        let Some(client) = self.get(id) else { return Some("the client is not running".to_owned()) };
        match client {
            Client::Consumer(control) => control.not_ready_reason(),
            Client::Producer(producer) => producer.health().not_ready_reason(),
            Client::Group(_) => None,
        }
    }

    async fn wait_until_ready(self, id: u64, style: NameStyle) -> Result<Value, Failure> {
        match self.get(id) {
            Some(Client::Consumer(control)) => control.start_ended().await,
            Some(Client::Producer(producer)) => {
                producer.wait_until_ready().await.map_err(|error| Failure::of_start(&error, style))?;
            }
            Some(Client::Group(_)) | None => {}
        }
        Ok(Value::Null)
    }
}

impl Child {
    fn new(hello: Hello, wills: Option<SharedWills>, output: Output) -> anyhow::Result<Self> {
        let mut child = Child {
            wills: wills.map(Arc::new),
            parent: Arc::new(Parent::new(hello.name, output)),
            clients: Clients::default(),
            metrics: Exporter::install_globally()?,
            consumers: JoinSet::new(),
            requests: JoinSet::new(),
        };
        if hello.wants_pings {
            child.requests.spawn(watch_parent(Arc::clone(&child.parent), child.clients.clone()));
        }
        Ok(child)
    }

    fn forget_ended_tasks(&mut self) {
        while self.requests.try_join_next().or_else(|| self.consumers.try_join_next()).is_some() {}
    }

    /// Never waits, so that a slow request cannot delay the result of a handler.
    fn dispatch(&mut self, request: Request) {
        match request {
            Request::Consume { id, group, batches, settings } => {
                if let Err(failure) = self.consume(id, group, batches, &settings) {
                    self.parent.refuse(id, &failure);
                }
            }
            Request::Produce { id, settings } => self.produce(id, &settings),
            Request::Probe { id, settings } => self.probe(id, &settings),
            Request::OpenGroup { id, group, settings } => {
                self.parent.reply(id, self.open_group(id, group, &settings));
            }
            Request::Key { id, client, key, operation } => self.call_group(id, client, key.0, operation),
            Request::Stop { client } => self.stop(client),
            Request::Health { id, client } => {
                self.parent.reply(id, Ok(json!(self.clients.not_ready_reason(client))))
            }
            Request::Ready { id, client } => {
                self.reply_later(id, self.clients.clone().wait_until_ready(client, self.parent.style()))
            }
            Request::Inspect(inspection) => self.reply_later(inspection.id, inspection.run()),
            Request::Pong { at } => self.note_pong(at),
            Request::Metrics { id } => self.parent.reply(id, Ok(Value::String(self.metrics.render()))),
            Request::Aborted { call } => self.parent.confirm_abort(call),
            Request::Ended { call, outcome } => self.parent.end_call(call, outcome),
            // `serve` handles it.
            Request::Close {} => {}
        }
    }

    fn note_pong(&self, at: i64) {
        let was_frozen = self.parent.is_frozen();
        self.parent.note_pong(at);
        if was_frozen {
            self.clients.controls().iter().for_each(|control| control.follow_parent());
        }
    }

    fn consume(
        &mut self,
        id: u64,
        group: String,
        batches: Option<Batches>,
        settings: &Settings,
    ) -> Result<(), Failure> {
        let consumer = settings.consumer(&self.parent, self.wills.clone())?;
        let control = Arc::new(Control::new(Arc::clone(&self.parent), consumer.may_outlive_parent));
        self.clients.insert(id, Client::Consumer(Arc::clone(&control)));
        let running = consumer::run(id, consumer.builder.group(group), batches, control);
        let clients = self.clients.clone();
        self.consumers.spawn(async move {
            running.await;
            clients.remove(id);
        });
        Ok(())
    }

    fn produce(&mut self, id: u64, settings: &Settings) {
        let clients = self.clients.clone();
        let builder = settings.producer(&self.parent);
        let style = self.parent.style();
        self.reply_later(id, async move {
            let producer = builder?.start().await.map_err(|error| Failure::of_start(&error, style))?;
            clients.insert(id, Client::Producer(producer));
            Ok(Value::Null)
        });
    }

    fn probe(&mut self, id: u64, settings: &Settings) {
        let builder = settings.producer(&self.parent);
        let style = self.parent.style();
        self.reply_later(id, async move {
            let describe = |error| Failure::of_start(&error, style);
            let factory = ProducerFactory::new(builder?).map_err(describe)?;
            match factory.unreachable_reason().await.map_err(describe)? {
                Some(reason) => Err(Failure::new("StartError", reason)),
                None => Ok(Value::Null),
            }
        });
    }

    fn publish(&mut self, id: u64, client: u64, stamp: CallStamp, messages: Vec<Message>) {
        let Some(Client::Producer(producer)) = self.clients.get(client) else {
            return self.parent.refuse(id, &Failure::of(&PublishError::Closed));
        };
        self.reply_later(id, async move {
            let results = producer.publish_stamped(messages, stamp).await;
            Ok(Answer::Published { failure_count: producer.failure_count(), results })
        });
    }

    fn open_group(&self, id: u64, group: String, settings: &Settings) -> Result<Value, Failure> {
        let builder = settings.group(&self.parent)?.group(group);
        let group = builder.build().map_err(|error| Failure::of_start(&error, self.parent.style()))?;
        self.clients.insert(id, Client::Group(Box::new(group)));
        Ok(Value::Null)
    }

    fn call_group(&mut self, id: u64, client: u64, key: Vec<u8>, operation: Operation) {
        let Some(Client::Group(group)) = self.clients.get(client) else {
            return self.parent.refuse(id, &Failure::new("ClosedError", "the group client is closed"));
        };
        self.reply_later(id, async move { Ok(operation.run(&group, &key).await?) });
    }

    /// Polls `result` once before it returns, because a producer writes in the order of the first polls.
    fn reply_later<A: Into<Answer>>(
        &mut self,
        id: u64,
        result: impl Future<Output = Result<A, Failure>> + Send + 'static,
    ) {
        let parent = Arc::clone(&self.parent);
        let mut replying = Box::pin(async move { parent.reply(id, result.await) });
        if replying.as_mut().now_or_never().is_none() {
            self.requests.spawn(replying);
        }
    }

    fn stop(&mut self, client: u64) {
        match self.clients.get(client) {
            Some(Client::Consumer(control)) => return control.stop(),
            // This ends a wait until it is ready.
            Some(Client::Producer(producer)) => {
                self.requests.spawn(async move { producer.close().await });
            }
            Some(Client::Group(_)) | None => {}
        }
        self.clients.remove(client);
    }

    /// Counts the running calls as crashed, and releases all shards.
    async fn finish(mut self) {
        // A dead handler's message should not be written after those of its key's next owner.
        self.requests.shutdown().await;
        let controls = self.clients.controls();
        if controls.iter().any(|control| control.may_outlive_parent) {
            // That consumer's shards must wait for the lease. The end of this process executes the others' wills,
            // which dropping their consumers would cancel.
            std::process::exit(0);
        }
        controls.into_iter().for_each(|control| control.stop_after_crash());
        self.parent.end_all_calls();
        if timeout(EXIT_TIMEOUT, self.consumers.join_all()).await.is_err() {
            tracing::warn!("the parent has ended; exiting without a confirmed leave");
        }
    }
}
