//! Flags shared by the admin commands.

use std::io::{self, IsTerminal};

use clap::Args;
use rsc_process::args::Output;
use rsc_process::connection::CoordinatorArguments;
use rsc_process::log_writer::print_line;

use super::error::{CommandError, CommandResult};
use super::output::format::escaped;

/// Coordinator addresses and credentials.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServerArguments {
    #[command(flatten)]
    pub(super) coordinator: CoordinatorArguments,
    /// User name; the password is read from RSC_PASSWORD or prompted for [default: RSC_USER, or
    /// the logged-in user]
    #[arg(long, value_name = "NAME", conflicts_with = "token")]
    pub(super) user: Option<String>,
}

/// Flags of every command that queries a coordinator.
#[derive(Args, Clone, Debug)]
pub(crate) struct CommonArguments {
    #[command(flatten)]
    pub(super) server: ServerArguments,
    /// Output format; /openapi.json describes the fields of json
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t)]
    pub(super) output: Output,
}

/// Identifies a group.
#[derive(Args, Clone, Debug)]
pub(crate) struct GroupArguments {
    /// The stream, or STREAM/GROUP in place of both
    #[arg(value_name = "STREAM")]
    pub(super) stream: String,
    /// The consumer group
    #[arg(value_name = "GROUP")]
    pub(super) group: String,
}

/// The coordinator's default for the `limit` of a page.
pub(super) const DEFAULT_PAGE_SIZE: u32 = 100;

/// Pagination flags.
#[derive(Args, Clone, Debug)]
pub(crate) struct PageArguments {
    /// Maximum number of entries, 1 to 1000 [default: 100]
    #[arg(long, value_name = "N")]
    pub(super) limit: Option<u32>,
    /// Show only entries older than this one
    #[arg(long, value_name = "ID")]
    before: Option<String>,
}

impl PageArguments {
    pub(super) fn query(&self) -> Vec<(&'static str, String)> {
        let limit = self.limit.map(|limit| ("limit", limit.to_string()));
        let before = self.before.clone().map(|before| ("before", before));
        limit.into_iter().chain(before).collect()
    }
}

/// Flags of commands that modify state.
#[derive(Args, Clone, Debug)]
pub(crate) struct ChangeArguments {
    /// Reason for the audit log; required if messages are lost
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
    /// Requester name for the audit log [default: the logged-in user, --user, or the OS user]
    #[arg(long, value_name = "NAME")]
    requested_by: Option<String>,
    /// Show the plan without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Skip the confirmation prompt; implied without a terminal
    #[arg(long, short = 'y')]
    pub(super) yes: bool,
}

impl ChangeArguments {
    pub(super) fn needs_confirmation(&self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    /// Fails without `--reason`, so that the user is not asked to confirm a change that would be
    /// rejected. A dry run only warns. `loss` says which messages are lost.
    pub(super) fn require_reason(&self, loss: &str) -> CommandResult {
        if self.reason.as_ref().is_some_and(|reason| !reason.trim().is_empty()) {
            return Ok(());
        }
        if self.dry_run {
            print_line(&escaped(&format!(
                "warning: without --dry-run, --reason is required, because {loss}"
            )));
            return Ok(());
        }
        Err(CommandError::usage(format!("--reason is required, because {loss}")))
    }

    /// Returns the name for the audit log: the flag, or else the API `user`, or else the OS user.
    pub(super) fn requested_by(&self, user: Option<&str>) -> String {
        if let Some(name) = self.requested_by.as_deref().or(user) {
            return name.to_owned();
        }
        match whoami::username() {
            Ok(name) if !name.trim().is_empty() => name,
            // A container can run under an ID that has no entry in /etc/passwd, as on OpenShift.
            _ => rustix::process::geteuid().as_raw().to_string(),
        }
    }
}
