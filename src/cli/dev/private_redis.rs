//! A temporary, loopback-only Redis or Valkey server that exits with this process.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::{Instant, sleep, timeout};

/// The supported servers, in order of preference.
const PROGRAMS: [&str; 2] = ["redis-server", "valkey-server"];
const START_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Another process may take the chosen port before the server binds it.
const MAX_START_ATTEMPTS: usize = 3;

/// Runs `$0 $@` until standard input closes.
///
/// The pipe closes however this process exits, including `kill -9`, so the server is never
/// orphaned. The script gets its own process group so that Ctrl-C does not stop Redis before the
/// coordinator.
const WRAPPER_SCRIPT: &str = r#"
exec 3<&0
"$0" "$@" 3<&- &
server=$!
(read -r _ <&3; kill "$server") 2>/dev/null &
exec 3<&-
wait "$server"
"#;

/// A running private server.
#[derive(Debug)]
pub(crate) struct PrivateRedis {
    wrapper: Child,
    /// Stored separately because `Child::wait` closes the child's standard input.
    pipe: Option<ChildStdin>,
    program: PathBuf,
    port: u16,
    directory: TempDir,
}

/// Searches `PATH` for one of the [`PROGRAMS`].
pub(crate) fn find() -> Option<PathBuf> {
    find_in(&std::env::var_os("PATH")?)
}

fn find_in(path: &OsStr) -> Option<PathBuf> {
    // A relative entry would run a program from whichever directory the user is in.
    let directories: Vec<PathBuf> =
        std::env::split_paths(path).filter(|directory| directory.is_absolute()).collect();
    PROGRAMS
        .iter()
        .flat_map(|name| directories.iter().map(move |directory| directory.join(name)))
        .find(|program| is_executable(program))
}

fn is_executable(program: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    program.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

impl PrivateRedis {
    /// Starts `program` and waits until it replies to `PING`.
    ///
    /// # Errors
    /// Fails, with the server's last log line, if it exits or does not reply in time.
    pub(crate) async fn start(program: &Path) -> anyhow::Result<Self> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut attempts = 1;
        loop {
            match Self::try_start(program, deadline).await {
                Err(_) if attempts < MAX_START_ATTEMPTS && Instant::now() < deadline => attempts += 1,
                result => return result,
            }
        }
    }

    async fn try_start(program: &Path, deadline: Instant) -> anyhow::Result<Self> {
        let directory = TempDir::with_prefix("rsc-dev-")?;
        let port = TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port();
        let mut wrapper = Command::new("/bin/sh")
            .args(["-c", WRAPPER_SCRIPT])
            .arg(program)
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no", "--daemonize", "no"])
            // Default retention trims early only under a limit.
            .args(["--maxmemory", "256mb"])
            .args(["--logfile", "redis.log", "--dir"])
            .arg(directory.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("failed to spawn /bin/sh")?;
        let pipe = wrapper.stdin.take();
        let mut server = PrivateRedis { wrapper, pipe, program: program.to_owned(), port, directory };
        if server.wait_until_ready(deadline).await {
            return Ok(server);
        }
        let log = std::fs::read_to_string(server.directory.path().join("redis.log")).unwrap_or_default();
        let last = log.lines().last().unwrap_or("no log output").to_owned();
        server.stop().await;
        bail!("{} failed to start: {last}", program.display())
    }

    /// Returns `false` if the server exits or the deadline passes first.
    async fn wait_until_ready(&mut self, deadline: Instant) -> bool {
        while Instant::now() < deadline {
            if matches!(self.wrapper.try_wait(), Ok(Some(_exit_status))) {
                return false;
            }
            if timeout(Duration::from_secs(1), ping(self.port)).await.is_ok_and(|pong| pong.is_ok()) {
                return true;
            }
            sleep(Duration::from_millis(20)).await;
        }
        false
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Returns `redis-server` or `valkey-server`.
    pub(crate) fn program_name(&self) -> impl std::fmt::Display {
        self.program.file_name().unwrap_or_default().display()
    }

    /// Waits for the server to exit and describes its exit status.
    pub(crate) async fn wait_for_exit(&mut self) -> String {
        match self.wrapper.wait().await {
            Ok(status) => describe(status),
            Err(error) => error.to_string(),
        }
    }

    /// Stops the server and removes its directory.
    pub(crate) async fn stop(mut self) {
        drop(self.pipe.take());
        // A timeout is harmless: the closed pipe has already triggered the shutdown.
        let _ = timeout(STOP_TIMEOUT, self.wrapper.wait()).await;
    }
}

/// The shell reports a signal as 128 + its number.
fn describe(status: ExitStatus) -> String {
    match status.code() {
        Some(code) if code > 128 => format!("signal {}", code - 128),
        Some(code) => format!("exit code {code}"),
        None => status.to_string(),
    }
}

async fn ping(port: u16) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(b"PING\r\n").await?;
    let mut reply = [0; 7];
    stream.read_exact(&mut reply).await?;
    if &reply == b"+PONG\r\n" { Ok(()) } else { Err(std::io::ErrorKind::InvalidData.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_executables_in_absolute_directories() {
        use std::os::unix::fs::PermissionsExt;
        let empty = tempfile::tempdir().unwrap();
        let full = tempfile::tempdir().unwrap();
        let program = full.path().join("valkey-server");
        std::fs::write(&program, "").unwrap();
        let path = std::env::join_paths([Path::new(""), empty.path(), full.path()]).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(find_in(&path), None);
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(find_in(&path), Some(program));

        assert_eq!(find_in(OsStr::new("")), None);
    }
}
