//! `rsc init`: writes the files of a secured deployment (ADR 0050).

mod acl;
mod certificates;
mod files;
mod inputs;

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use rsc_cli::args::UsageError;
use rsc_cli::process::stdio;

use files::GeneratedFile;
use inputs::Deployment;

/// Write the configuration, certificates and accounts for production.
///
/// Generates every password and key, connects to nothing and never overwrites a file. The files
/// refer to each other by absolute path, so use the same directory on every host.
#[derive(Args, Clone, Debug)]
pub(crate) struct InitArguments {
    /// Output directory, such as /etc/rsc; if missing, it is created so that only you can open it
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Stream that the application may use, or a pattern such as shop-*; may be repeated
    #[arg(long = "stream", value_name = "STREAM", required = true)]
    streams: Vec<String>,
    /// URL at which clients reach a coordinator, such as https://rsc-a:8443; repeat the flag or
    /// separate with commas for several instances
    #[arg(long = "coordinator", value_name = "URL", value_delimiter = ',', required = true)]
    coordinators: Vec<String>,
    /// URL at which coordinators and clients reach Redis, such as rediss://redis:6380
    #[arg(long, value_name = "URL")]
    redis_url: String,
}

/// Writes the files and prints what each one is for.
///
/// # Errors
/// Fails if an argument is invalid, or a file exists or cannot be written. No file is left behind.
pub(crate) fn run(arguments: &InitArguments) -> anyhow::Result<ExitCode> {
    let deployment = Deployment::parse(arguments)?;
    let files = files::generate(&deployment)?;
    let directory = &deployment.directory;
    write_all(Path::new(directory), &files)?;

    let mut lines = vec![format!("wrote to {directory}:")];
    lines.extend(files.iter().map(|file| format!("  {:<21}{}", file.name, file.purpose)));
    lines.push(format!(
        "\nnext:\n  \
         redis-server {directory}/redis.conf --dir DATA_DIRECTORY\n  \
         rsc serve --config {directory}/rsc.toml\n  \
         set -a; . {directory}/operator.env; rsc health\n"
    ));
    stdio::print(&lines.join("\n"))
}

/// Writes all files or none, because their passwords only work together.
fn write_all(directory: &Path, files: &[GeneratedFile]) -> anyhow::Result<()> {
    let mut paths = files.iter().map(|file| directory.join(file.name));
    if let Some(existing) = paths.find(|path| path.symlink_metadata().is_ok()) {
        let message = format!("{} already exists; nothing was written", existing.display());
        return Err(UsageError::new(message).into());
    }
    // Redis makes its data files and a rewritten redis.conf readable by everyone.
    let created_directory = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created_directory.with_context(|| format!("failed to create {}", directory.display()))?;

    let mut created = Vec::new();
    let result = files.iter().try_for_each(|file| {
        let path = directory.join(file.name);
        let failure = || format!("failed to write {}", path.display());
        let opened = OpenOptions::new().write(true).create_new(true).mode(file.mode).open(&path);
        let mut output = opened.with_context(failure)?;
        created.push(path.clone());
        output.write_all(file.text.as_bytes()).with_context(failure)
    });
    if result.is_err() {
        for path in created {
            // The caller needs the first error, not one from cleaning up.
            let _ = std::fs::remove_file(path);
        }
    }
    result
}
