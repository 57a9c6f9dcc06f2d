//! Formats suggested `rsc` commands so that they are safe to paste into a shell.

use super::format::escaped;

/// Formats a command such as `rsc evict orders billing m1 --reason TEXT`.
///
/// If a name starts with `-`, the names are placed after `--`.
#[must_use]
pub(crate) fn shell_command(subcommand: &str, names: &[&str], flags: &str) -> String {
    let words: Vec<String> = names.iter().map(|name| bash_quote(name)).collect();
    let flags = if flags.is_empty() { String::new() } else { format!(" {flags}") };
    if names.iter().any(|name| name.starts_with('-')) {
        format!("rsc {subcommand}{flags} -- {}", words.join(" "))
    } else {
        format!("rsc {subcommand} {}{flags}", words.join(" "))
    }
}

/// Quotes `name` for bash.
///
/// Unlike [`rsc_protocol::shell_quote`], writes unprintable characters as byte escapes, which work
/// in any locale.
pub(crate) fn bash_quote(name: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "_-./:+@%".contains(character);
    if !name.is_empty() && name.chars().all(is_plain) {
        return name.to_owned();
    }
    if escaped(name) == name {
        return format!("'{}'", name.replace('\'', r"'\''"));
    }
    let mut word = String::from("$'");
    for character in name.chars() {
        let text = character.to_string();
        if matches!(character, '\'' | '\\') {
            word.push('\\');
            word.push(character);
        } else if escaped(&text) == text && character != '!' {
            word.push(character);
        } else {
            word.extend(text.bytes().map(|byte| format!("\\x{byte:02x}")));
        }
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_names_round_trip_through_bash() {
        for name in [
            "m1",
            "-dash",
            "my group",
            "it's $5!",
            "a\\b",
            "$(id)`id`",
            "{a,b}",
            "{1..3}",
            "~",
            "*",
            "#1",
            "rtl\u{202e}gnp.exe",
            "\u{202e}'\\ab\u{200b}12",
            "\u{1b}[31m!\n",
            "주문",
        ] {
            let shown = shell_command("evict", &["orders", name], "--reason TEXT");
            assert_eq!(escaped(&shown), shown, "contains unprintable characters");
            let script = format!("rsc() {{ printf '%s\\0' \"$@\"; }}\n{shown}");
            for locale in ["C", "C.UTF-8"] {
                let run = Command::new("bash").args(["-c", &script]).env("LC_ALL", locale).output();
                let words = String::from_utf8(run.unwrap().stdout).unwrap();
                let expected = match name.starts_with('-') {
                    true => format!("evict\0--reason\0TEXT\0--\0orders\0{name}\0"),
                    false => format!("evict\0orders\0{name}\0--reason\0TEXT\0"),
                };
                assert_eq!(words, expected, "{shown}");
            }
        }
    }
}
