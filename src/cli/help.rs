//! Groups the commands by task in `rsc --help` and in the generated reference.

use clap::Command;

const SECTIONS: [(&str, &[&str]); 7] = [
    ("Run a coordinator", &["dev", "init", "serve", "config"]),
    (
        "Inspect groups",
        &[
            "groups",
            "group",
            "lag",
            "pending",
            "members",
            "assignments",
            "explain",
            "migrations",
            "watch",
            "history",
            "audit",
        ],
    ),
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
            "skip",
            "give-up-order",
            "evict",
            "delete",
        ],
    ),
    ("Produce and consume messages", &["sidecar", "produce", "consume"]),
    ("Manage stream data", &["streams", "tail", "dlq", "retention", "delete-stream"]),
    ("Diagnose and recover", &["health", "doctor", "repair", "backup", "restore"]),
    ("Authentication and shell setup", &["login", "logout", "hash-password", "completions", "man-pages"]),
];

/// Replaces the flat command list, because clap has no headings for subcommands.
pub(super) fn group_by_task(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut lines = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    for (title, names) in SECTIONS {
        lines.push(format!("\n{header}{title}:{header:#}"));
        for name in names {
            let about = root.find_subcommand(name).and_then(Command::get_about).unwrap_or_default();
            lines.push(format!("  {literal}{name:<15}{literal:#}{about}"));
        }
    }
    lines.push(format!("\n{header}Options:{header:#}\n{{options}}"));
    root.help_template(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use clap::{Arg, CommandFactory};

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn sections_list_every_command() {
        let listed: BTreeSet<&str> = SECTIONS.iter().flat_map(|(_, names)| *names).copied().collect();
        assert_eq!(listed, Cli::command().get_subcommands().map(Command::get_name).collect());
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
        let mut pages = vec![docs.join("../README.md"), docs.join("getting-started.md")];
        for folder in ["guides", "operations", "runbooks"] {
            pages.extend(docs.join(folder).read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
        let text: String = pages.iter().map(|page| std::fs::read_to_string(page).unwrap()).collect();
        let commands: Vec<&str> = text.lines().filter(|line| line.starts_with("rsc ")).collect();
        assert!(commands.len() > 50, "only {} commands found", commands.len());
        for command in commands {
            // Replace each quoted argument with one word, and drop comments and redirections.
            let unquoted = command.split('"').step_by(2).collect::<Vec<_>>().join("text");
            let words =
                unquoted.split_whitespace().take_while(|word| !word.starts_with(['#', '|', '<', '>']));
            if let Err(error) = Cli::command().try_get_matches_from(words) {
                panic!("{command}: {error}");
            }
        }
    }

    /// The option sets that the reference lists once, each with the commands that define it.
    const OPTION_SETS: [(&str, &[&str]); 5] = [
        ("Admin", &["groups"]),
        ("Change", &["pause", "scale"]),
        ("Configuration", &["serve", "doctor"]),
        ("Client", &["sidecar", "produce", "consume"]),
        ("Consumer", &["sidecar", "consume"]),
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
            "# CLI reference\n\n<!-- Generated by src/cli/help.rs with UPDATE_DOCS=1. -->".to_owned(),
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
        command.get_arguments().filter(is_listed).map(row).collect()
    }

    fn table(rows: &[String]) -> String {
        format!("| Argument | Description |\n| --- | --- |\n{}", rows.join("\n"))
    }
}
