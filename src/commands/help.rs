//! Groups the commands by task, and keeps every `-h` within one screen.

use clap::{Arg, Command};

const SECTIONS: [(&str, &[&str]); 6] = [
    ("Set up", &["dev", "init", "serve", "config", "login"]),
    ("Inspect groups", &["groups", "describe", "lag", "pending", "events", "migrations", "audit"]),
    (
        "Change streams and groups",
        &[
            "create",
            "settings",
            "pause",
            "resume",
            "seek",
            "scale",
            "rollback",
            "retry",
            "skip",
            "give-up-order",
            "evict",
            "delete",
        ],
    ),
    ("Produce and consume messages", &["sidecar", "relay", "produce", "consume"]),
    ("Manage stream data", &["streams", "tail", "dlq", "retention", "erase", "delete-stream"]),
    ("Diagnose and recover", &["health", "doctor", "repair", "backup", "restore"]),
];

/// The examples that end the help of the commonest commands.
const EXAMPLES: [(&str, &str); 16] = [
    ("dev", "rsc dev order-events billing -- python worker.py"),
    ("create", "rsc create order-events billing"),
    ("produce", r#"printf 'customer-7\t{"amount": 12}\n' | rsc produce order-events"#),
    ("relay", "rsc relay order-events --database-url postgresql://localhost/shop"),
    ("describe", "rsc describe order-events billing"),
    ("pending", "rsc pending order-events billing --key customer-7"),
    ("retry", "rsc retry order-events billing --key customer-7"),
    ("skip", "rsc skip order-events billing --key customer-7"),
    ("redrive", "rsc dlq redrive order-events billing --key customer-7"),
    ("tail", "rsc tail order-events --key customer-7 --follow"),
    ("seek", "rsc seek order-events billing --to 2h --dry-run"),
    ("lag", "rsc lag order-events billing"),
    ("scale", "rsc scale order-events 24 --dry-run"),
    ("dlq", "rsc dlq list order-events billing"),
    ("serve", "rsc serve --config rsc.toml"),
    ("doctor", "rsc doctor --config rsc.toml"),
];

/// The options that only `--help` lists, because few uses need them.
const ADVANCED_OPTIONS: &[&str] = &[
    // Connections and credentials, which usually come from the environment.
    "coordinator-ca-file",
    "token",
    "token-file",
    "user",
    "redis-username",
    "redis-password",
    "redis-password-file",
    "redis-tls-insecure",
    "redis-ca-file",
    "redis-certificate-file",
    "redis-key-file",
    "redis-server-name",
    "redis-node-mapping",
    "redis-connect-timeout",
    "redis-mode",
    "sentinel-master",
    // Admin commands.
    "requested-by",
    "deprecated-after",
    "exact-error",
    // Consumers.
    "order",
    "key-field",
    "tenant-separator",
    "drain-timeout",
    "handoff-wait",
    "member-id",
    "no-will",
    "max-deliveries",
    "retry-delay",
    "max-retry-delay",
    "read-ahead",
    "max-buffer-bytes",
    "max-connections",
    "ack-mode",
    "stalled-after",
    "command-timeout",
    "handler-timeout",
    "fail-every",
    "fail-key",
    "log-filter",
    "log-format",
    "retry-for",
    "status-listen",
    // Producers.
    "max-message-size",
    "publish-timeout",
    "first-sequence",
    "batch",
];

/// Returns `root` with a short `-h` and a complete `--help` for every command.
pub(super) fn for_terminal(root: Command) -> Command {
    group_by_task(root.mut_subcommands(shorten).mut_subcommands(add_examples))
}

fn add_examples(command: Command) -> Command {
    let command = command.mut_subcommands(add_examples);
    let Some((_, line)) = EXAMPLES.iter().find(|(name, _)| *name == command.get_name()) else {
        return command;
    };
    let example = format!("Example:\n  {line}");
    let long_ending = match command.get_after_long_help() {
        Some(exit_codes) => format!("{exit_codes}\n\n{example}"),
        None => example.clone(),
    };
    command.after_help(example).after_long_help(long_ending)
}

fn shorten(command: Command) -> Command {
    command.mut_args(shorten_option).mut_subcommands(shorten)
}

/// Leaves an advanced option out of `-h`, and ends any other description there at its semicolon.
fn shorten_option(option: Arg) -> Arg {
    if option.get_long().is_some_and(|name| ADVANCED_OPTIONS.contains(&name)) {
        return option.hide_short_help(true);
    }
    let help = option.get_help().map(ToString::to_string).unwrap_or_default();
    match help.split_once("; ") {
        Some((summary, _)) if option.get_long_help().is_none() => {
            option.help(summary.to_owned()).long_help(help)
        }
        _ => option,
    }
}

/// Replaces the flat command list, because clap has no headings for subcommands.
fn group_by_task(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut short = Vec::new();
    let mut long = Vec::new();
    for (title, names) in SECTIONS {
        short.push(format!("{header}{title}:{header:#}\n  {literal}{}{literal:#}", names.join(" ")));
        long.push(format!("{header}{title}:{header:#}"));
        for name in names {
            let about = root.find_subcommand(name).and_then(Command::get_about).unwrap_or_default();
            long.push(format!("  {literal}{name:<15}{literal:#}{about}"));
        }
        long.push(String::new());
    }
    short.push("\nrsc --help describes the commands, and rsc COMMAND -h shows how to use one.".to_owned());
    long.push("Name a group as STREAM GROUP or STREAM/GROUP. rsc --version prints the version.".to_owned());
    root.help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(short.join("\n"))
        .after_long_help(long.join("\n"))
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use clap::CommandFactory;

    use super::*;
    use crate::commands::{Cli, built_command, try_get_matches};

    /// Returns the commands below `command` that have no subcommands.
    pub(in crate::commands) fn runnable_commands(command: &Command) -> Vec<Command> {
        if !command.has_subcommands() {
            return vec![command.clone()];
        }
        let children = command.get_subcommands().filter(|child| child.get_name() != "help");
        children.flat_map(runnable_commands).collect()
    }

    #[test]
    fn short_help_fits_on_one_screen() {
        let root = built_command();
        let mut too_long = Vec::new();
        for command in runnable_commands(&root).into_iter().chain([root]) {
            let help = command.term_width(80).render_help().to_string();
            let lines: usize = help.lines().map(|line| line.chars().count().div_ceil(80).max(1)).sum();
            if lines > 32 {
                too_long.push(format!("{lines} lines:\n{help}"));
            }
        }
        assert!(too_long.is_empty(), "{}", too_long.join("\n"));
    }

    #[test]
    fn examples_parse_and_end_the_help() {
        for (name, example) in EXAMPLES {
            let words: Vec<&str> = example.split(' ').skip_while(|word| *word != "rsc").collect();
            let parse = |words: &[&str]| try_get_matches(words.iter().map(Into::into).collect());
            parse(&words).unwrap_or_else(|error| panic!("{example}: {error}"));

            let path = words.split_inclusive(|word| *word == name).next().unwrap();
            for flag in ["-h", "--help"] {
                let help = parse(&[path, &[flag]].concat()).unwrap_err().to_string();
                assert!(help.trim_end().ends_with(example), "{help}");
            }
        }
    }

    #[test]
    fn advanced_options_exist() {
        let commands = runnable_commands(&built_command());
        let options: Vec<_> =
            commands.iter().flat_map(Command::get_arguments).filter_map(Arg::get_long).collect();
        for name in ADVANCED_OPTIONS {
            assert!(options.contains(name), "--{name}");
        }
    }

    #[test]
    fn sections_list_every_command() {
        let listed: BTreeSet<&str> = SECTIONS.iter().flat_map(|(_, names)| *names).copied().collect();
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        assert_eq!(listed, visible.map(Command::get_name).collect());
        assert!(listed.len() <= 39, "fold a new command into an existing one");
    }

    #[test]
    fn reference_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/cli.md");
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, reference()).unwrap();
        }
        assert!(std::fs::read_to_string(path).unwrap() == reference(), "rerun with UPDATE_DOCS=1");
    }

    #[test]
    fn documented_commands_parse() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
        let mut pages =
            vec![docs.join("../README.md"), docs.join("getting-started.md"), docs.join("production.md")];
        for folder in ["guides", "operations", "runbooks"] {
            pages.extend(docs.join(folder).read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
        let text: String = pages.iter().map(|page| std::fs::read_to_string(page).unwrap()).collect();
        let text = text.replace("\\\n", " ");
        let commands: Vec<&str> = text.lines().filter(|line| line.starts_with("rsc ")).collect();
        assert!(commands.len() > 50, "only {} commands found", commands.len());
        for command in commands {
            // Replace each quoted argument with one word, and drop comments and redirections.
            let unquoted = command.split('"').step_by(2).collect::<Vec<_>>().join("text");
            let is_argument = |word: &&str| !word.starts_with(['#', '|', '<', '>', '&']) && *word != "2>";
            let words = unquoted.split_whitespace().take_while(is_argument);
            if let Err(error) = try_get_matches(words.map(Into::into).collect()) {
                panic!("{command}: {error}");
            }
        }
    }

    /// The option sets that the reference lists once, each with the commands that define it.
    const OPTION_SETS: [(&str, &[&str]); 6] = [
        ("Admin", &["groups"]),
        ("Change", &["pause", "scale"]),
        ("Configuration", &["serve", "doctor"]),
        ("Server", &["serve"]),
        ("Client", &["sidecar", "produce", "consume"]),
        ("Consumer", &["sidecar", "consume"]),
    ];

    /// The rows that the reference leaves out, because its introduction says how to name a group.
    const NAME_ROWS: [&str; 4] = [
        "| `<STREAM>` | The stream |",
        "| `<STREAM>` | The stream, or STREAM/GROUP |",
        "| `<STREAM>` | The stream, or STREAM/GROUP in place of both |",
        "| `<GROUP>` | The consumer group |",
    ];

    struct OptionSet {
        name: &'static str,
        rows: Vec<String>,
    }

    /// Gives each set the options that its commands share, apart from those of earlier sets.
    fn option_sets(root: &Command) -> Vec<OptionSet> {
        let mut sets = Vec::new();
        for (name, commands) in OPTION_SETS {
            let own_rows = |command: &str| split_options(root.find_subcommand(command).unwrap(), &sets).1;
            let mut rows = own_rows(commands[0]);
            for other in commands[1..].iter().copied().map(own_rows) {
                rows.retain(|row| other.contains(row));
            }
            rows.retain(|row| row.starts_with("| `--"));
            assert!(!rows.is_empty(), "{commands:?} share no options");
            sets.push(OptionSet { name, rows });
        }
        sets
    }

    /// Returns links to the sets that the command accepts in full, and the rows of its other options.
    fn split_options(command: &Command, sets: &[OptionSet]) -> (Vec<String>, Vec<String>) {
        let mut links = Vec::new();
        let mut rows = option_rows(command);
        for set in sets {
            if set.rows.iter().all(|row| rows.contains(row)) {
                rows.retain(|row| !set.rows.contains(row));
                let name = set.name.to_lowercase();
                links.push(format!("[{name}](#{name}-options)"));
            }
        }
        (links, rows)
    }

    fn reference() -> String {
        let mut root = Cli::command().disable_help_subcommand(true);
        root.build();
        let sets = option_sets(&root);
        let exit_codes = root.find_subcommand("groups").unwrap().get_after_long_help().unwrap();
        let mut blocks = vec![
            "# CLI reference\n\n<!-- Generated by src/commands/help.rs with UPDATE_DOCS=1. -->".to_owned(),
            "Name a group as `STREAM GROUP` or `STREAM/GROUP`.".to_owned(),
            "These exit codes apply to the commands that accept the [admin options](#admin-options)."
                .to_owned(),
            format!("```text\n{exit_codes}\n```"),
        ];
        for (title, names) in SECTIONS {
            blocks.push(format!("## {title}"));
            blocks.extend(names.iter().flat_map(|name| describe(root.find_subcommand(name).unwrap(), &sets)));
        }
        blocks.push("## Shared options".to_owned());
        blocks.extend(sets.iter().map(|set| format!("### {} options\n\n{}", set.name, table(&set.rows))));
        blocks.join("\n\n") + "\n"
    }

    fn describe(command: &Command, sets: &[OptionSet]) -> Vec<String> {
        if command.has_subcommands() {
            return command.get_subcommands().flat_map(|child| describe(child, sets)).collect();
        }
        let mut help = command.clone().term_width(100).help_template("{usage}\n\n{about}");
        let text = help.render_long_help().to_string();
        let mut blocks = vec![format!("### {}\n\n```text\n{text}```", command.get_bin_name().unwrap())];
        let (links, rows) = split_options(command, sets);
        blocks.extend((!links.is_empty()).then(|| format!("Accepts the {} options.", links.join(" and "))));
        blocks.extend((!rows.is_empty()).then(|| table(&rows)));
        blocks
    }

    fn option_rows(command: &Command) -> Vec<String> {
        let row = |arg: &Arg| {
            let mut parts = vec![arg.get_help().unwrap_or_default().to_string()];
            if arg.get_action().takes_values() {
                let values: Vec<_> =
                    arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
                parts.extend((!values.is_empty()).then(|| format!("[values: {}]", values.join(", "))));
                parts.extend(
                    arg.get_default_values().iter().map(|value| format!("[default: {}]", value.display())),
                );
            }
            parts.extend(arg.get_env().map(|name| format!("[env: {}]", name.display())));
            format!("| `{arg}` | {} |", parts.join(" ").replace('|', "\\|").replace('<', "\\<"))
        };
        let is_listed =
            |arg: &&Arg| !arg.is_hide_set() && !matches!(arg.get_id().as_str(), "help" | "version");
        let mut rows: Vec<String> = command.get_arguments().filter(is_listed).map(row).collect();
        rows.retain(|row| !NAME_ROWS.contains(&row.as_str()));
        rows
    }

    fn table(rows: &[String]) -> String {
        format!("| Argument | Description |\n| --- | --- |\n{}", rows.join("\n"))
    }
}
