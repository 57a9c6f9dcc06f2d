//! Lets every command that takes `STREAM GROUP` take `STREAM/GROUP`, the name that `rsc` prints.
//!
//! The name is split before clap parses the arguments, so that each command declares only the
//! positional arguments `STREAM` and `GROUP`.
//!
//! Both names may contain a slash. A stream's name is therefore taken as it is if a group follows,
//! and is otherwise split at its last slash. `a/b/` names the stream `a/b` without a group.

use std::ffi::OsString;

use clap::{Arg, Command};
use rsc_client::message_id;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::shell_quote;

/// Returns `arguments`, which start with the program's name, with `STREAM/GROUP` as two words.
///
/// `root` must be built. Arguments without such a name are returned unchanged.
pub(super) fn split_group_name(root: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    split(root, &arguments).map_or(arguments, |split| split.arguments)
}

/// Says how to name the whole of a `STREAM/GROUP` in `arguments` as a stream, if the command needs no group.
pub(super) fn whole_name_hint(root: &Command, arguments: &[OsString]) -> Option<String> {
    let name = split(root, arguments)?.possible_stream?;
    let form = shell_quote(&format!("{name}/"));
    Some(format!("{name:?} was read as STREAM/GROUP; if all of it is the stream's name, write {form}"))
}

/// A command line whose `STREAM/GROUP` has become two words.
struct Split {
    arguments: Vec<OsString>,
    /// The name as it was written, if the command would also take it as a stream without a group.
    possible_stream: Option<String>,
}

fn split(root: &Command, arguments: &[OsString]) -> Option<Split> {
    let (command, depth) = invoked_command(root, arguments);
    let (path, words) = arguments.split_at_checked(depth + 1)?;
    let Words { options, mut positionals, program } = Words::of(command, words)?;

    let declared: Vec<&Arg> = command.get_positionals().collect();
    let group_index = declared.iter().position(|arg| has_value_name(arg, "GROUP"))?;
    let stream_index = group_index.checked_sub(1)?;
    let name = positionals.get(stream_index)?.to_str()?.to_owned();
    let (stream, group) = name.rsplit_once('/').filter(|(stream, _)| !stream.is_empty())?;
    if starts_with_group(&positionals[group_index..], &declared[group_index + 1..]) {
        return None;
    }

    positionals[stream_index] = stream.into();
    if !group.is_empty() {
        positionals.insert(group_index, group.into());
    }
    let arguments = if runs_program(command) {
        [path, &options, &positionals, &["--".into()], &program].concat()
    } else {
        // After `--`, a group whose name starts with a hyphen is not taken for an option.
        [path, &options, &["--".into()], &positionals].concat()
    };
    let may_be_stream = !group.is_empty() && !declared[group_index].is_required_set();
    Some(Split { arguments, possible_stream: may_be_stream.then_some(name) })
}

/// Returns whether the words after `--` are a program and its arguments.
fn runs_program(command: &Command) -> bool {
    command.get_positionals().any(Arg::is_last_set)
}

/// Returns the innermost subcommand that `arguments` name, and the number of words that name it.
pub(super) fn invoked_command<'c>(root: &'c Command, arguments: &[OsString]) -> (&'c Command, usize) {
    let mut command = root;
    let mut depth = 0;
    while let Some(next) = arguments.get(depth + 1).and_then(|word| command.find_subcommand(word)) {
        command = next;
        depth += 1;
    }
    (command, depth)
}

pub(super) fn has_value_name(arg: &Arg, name: &str) -> bool {
    arg.get_value_names().is_some_and(|names| names.iter().any(|value_name| value_name == name))
}

/// Returns whether the first of the `words` after the stream is a group, and not one of the
/// `operands` that the command takes after the group.
fn starts_with_group(words: &[OsString], operands: &[&Arg]) -> bool {
    let Some(first) = words.first() else { return false };
    let word = first.to_str().unwrap_or_default();
    let is_id = word.parse::<EntryId>().is_ok() || message_id::parse(word).is_some();
    if is_id && operands.iter().any(|operand| has_value_name(operand, "ID")) {
        return false;
    }
    words.len() > operands.iter().filter(|operand| operand.is_required_set()).count()
}

/// The words after a command's name.
#[derive(Default)]
struct Words {
    /// The options and their values.
    options: Vec<OsString>,
    positionals: Vec<OsString>,
    /// The program to run, and its arguments.
    program: Vec<OsString>,
}

impl Words {
    /// Returns `None` if the last option lacks its value, which clap reports.
    fn of(command: &Command, words: &[OsString]) -> Option<Self> {
        let mut sorted = Words::default();
        let mut words = words.iter().cloned();
        while let Some(word) = words.next() {
            let text = word.to_string_lossy().into_owned();
            if text == "--" && runs_program(command) {
                sorted.program.extend(words.by_ref());
            } else if text == "--" {
                sorted.positionals.extend(words.by_ref());
            } else if text == "-" || !text.starts_with('-') {
                sorted.positionals.push(word);
            } else {
                sorted.options.push(word);
                if takes_next_word(command, &text) {
                    sorted.options.push(words.next()?);
                }
            }
        }
        Some(sorted)
    }
}

/// Returns whether the value of `option`, such as `--last` or `-fn`, is the next word.
fn takes_next_word(command: &Command, option: &str) -> bool {
    let with_values = || command.get_arguments().filter(|arg| arg.get_action().takes_values());
    if let Some(long) = option.strip_prefix("--") {
        return with_values().any(|arg| arg.get_long() == Some(long));
    }
    // In `-n5`, the rest of the word is the value.
    let takes_value = |short: char| with_values().any(|arg| arg.get_short() == Some(short));
    option.find(takes_value).is_some_and(|position| position + 1 == option.len())
}

#[cfg(test)]
mod tests {
    use clap::ArgMatches;

    use super::*;
    use crate::commands::help::tests::runnable_commands;
    use crate::commands::{built_command, try_get_matches};

    /// Parses a command line, and returns the matches of the innermost subcommand.
    fn parse(line: &str) -> ArgMatches {
        let arguments = line.split_whitespace().map(OsString::from).collect();
        let mut matches = try_get_matches(arguments).unwrap_or_else(|error| panic!("{line}: {error}"));
        while let Some((_, inner)) = matches.remove_subcommand() {
            matches = inner;
        }
        matches
    }

    /// Returns the values of the argument `id`, separated by spaces.
    fn values(matches: &ArgMatches, id: &str) -> String {
        let values = matches.get_raw(id).into_iter().flatten();
        Vec::from_iter(values.map(|value| value.to_str().unwrap())).join(" ")
    }

    #[test]
    fn every_command_takes_a_group_in_the_same_way() {
        let mut checked = 0;
        for command in runnable_commands(&built_command()) {
            let path = command.get_bin_name().unwrap();
            let value_names = ["STREAM", "GROUP", "PREFIX"];
            let is_name = |arg: &&Arg| value_names.iter().any(|name| has_value_name(arg, name));
            let mut names: Vec<&Arg> = command.get_arguments().filter(is_name).collect();
            // This prefix is that of keys, and not of a stream.
            names.retain(|arg| (path, arg.get_id().as_str()) != ("rsc erase", "prefix"));
            // These take a list of streams, and `init` takes patterns.
            let may_use_options = ["rsc sidecar", "rsc init"].contains(&path);
            assert!(may_use_options || names.iter().all(|arg| arg.is_positional()), "{path}");
            let [stream, group] = names[..] else { continue };
            assert!(has_value_name(stream, "STREAM") && has_value_name(group, "GROUP"), "{path}");

            let (before, after) = match command.get_name() {
                "backup" | "restore" => ("file", ""),
                "evict" | "rollback" => ("", "operand"),
                "seek" => ("", "--to earliest"),
                "retry" | "skip" => ("--key a/b", ""),
                "list" => ("", "1-0"),
                "redrive" | "purge" => ("", "1-0 2-0"),
                _ => ("", ""),
            };
            for (name, expected) in [
                ("chat bot", ["chat", "bot"]),
                ("chat/bot", ["chat", "bot"]),
                ("chat/-bot", ["chat", "-bot"]),
                ("eu/chat/bot", ["eu/chat", "bot"]),
                ("eu/chat team/bot", ["eu/chat", "team/bot"]),
            ] {
                if runs_program(&command) && expected[1].starts_with('-') {
                    continue;
                }
                let line = format!("{path} {before} {name} {after}");
                let matches = parse(&line);
                let found = [stream, group].map(|arg| values(&matches, arg.get_id().as_str()));
                assert_eq!(found, expected, "{line}");
            }
            checked += 1;
        }
        assert!(checked >= 20, "only {checked} commands take a group");
    }

    #[test]
    fn splits_only_the_name() {
        for (line, id, expected) in [
            ("rsc tail eu/chat/", "stream", "eu/chat"),
            ("rsc tail -fn 5 chat/bot", "group", "bot"),
            ("rsc tail -n5 chat/bot -f", "group", "bot"),
            ("rsc tail --key=a/b -- -chat/bot", "stream", "-chat"),
            ("rsc produce --log /tmp/a chat", "log", "/tmp/a"),
            ("rsc backup dir/file chat/bot", "file", "dir/file"),
            ("rsc evict chat/bot host/1", "member", "host/1"),
            ("rsc dev chat/bot -- bin/worker", "group", "bot"),
            ("rsc dev chat/bot -- bin/worker --listen a/b -- c", "command", "bin/worker --listen a/b -- c"),
            ("rsc delete-stream chat/bot", "stream", "chat/bot"),
        ] {
            assert_eq!(values(&parse(line), id), expected, "{line}");
        }
    }
}
