//! Flags that the operators' commands share.

use std::io::{self, IsTerminal};

use clap::Args;

use super::api::client::Client;
use super::api::failure::CommandError;
use crate::cli::maintenance::Output;
use crate::cli::stream::connection::CoordinatorArguments;

/// Where coordinators are, and who asks.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServerArguments {
    #[command(flatten)]
    pub(super) coordinator: CoordinatorArguments,
    /// User; the password comes from RSC_PASSWORD, or is asked for [default: the user of rsc login]
    #[arg(long, value_name = "NAME")]
    pub(super) user: Option<String>,
}

/// What every command takes.
#[derive(Args, Clone, Debug)]
pub(crate) struct CommonArguments {
    #[command(flatten)]
    pub(super) server: ServerArguments,
    /// Text for people, or the API's own answer (/openapi.json describes it)
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t)]
    pub(super) output: Output,
}

/// One group.
#[derive(Args, Clone, Debug)]
pub(crate) struct GroupArguments {
    /// The stream prefix, such as orders
    #[arg(value_name = "STREAM")]
    pub(super) stream: String,
    /// The consumer group
    #[arg(value_name = "GROUP")]
    pub(super) group: String,
}

/// A page of something that happened, newest first.
#[derive(Args, Clone, Debug)]
pub(crate) struct PageArguments {
    /// How many at most, 1 to 1000 [default: 100]
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
    /// Only what was before this entry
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

/// Who changes something, and how.
#[derive(Args, Clone, Debug)]
pub(crate) struct ChangeArguments {
    /// On whose behalf, for the record [default: the user of rsc login or --user, else the one of the operating system]
    #[arg(long, value_name = "NAME")]
    requested_by: Option<String>,
    /// Say what would be done, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask; without a terminal nobody is asked
    #[arg(long, short = 'y')]
    pub(super) yes: bool,
}

impl ChangeArguments {
    /// Whether somebody is there who is asked whether it is meant.
    pub(super) fn needs_confirmation(&self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    pub(super) fn requested_by(&self, client: &Client) -> Result<String, CommandError> {
        let named = self.requested_by.clone().or_else(|| client.user().map(str::to_owned));
        match named {
            Some(name) => Ok(name),
            None => whoami::username().ok().filter(|name| !name.trim().is_empty()).ok_or_else(|| {
                CommandError::usage("the operating system does not say who you are: give --requested-by NAME")
            }),
        }
    }
}
