//! Reads the variables of an `.env` file, which the operator may have edited.

use anyhow::Context;

use super::directory::Directory;
use super::inputs::is_literal;

/// An `.env` file of a deployment.
///
/// Each line is parsed by itself. Docker and systemd accept an unquoted path with a space or an
/// apostrophe, and `rsc init` writes one if `rsc.toml` has it. Such a line must not hide the others.
pub(super) struct EnvFile {
    name: String,
    text: String,
}

impl EnvFile {
    /// Reads the file. A missing one has no variables.
    pub(super) fn read(directory: &Directory, name: &str) -> anyhow::Result<Self> {
        Ok(EnvFile { name: name.to_owned(), text: directory.read(name)?.unwrap_or_default() })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the value of `variable`, unless it is missing or empty.
    pub(super) fn get(&self, variable: &str) -> anyhow::Result<Option<String>> {
        let Some((number, line)) = self.last_assignment(variable) else { return Ok(None) };
        // The parser's message would quote the line, which may hold a password.
        let (_, value) = parse(line).with_context(|| {
            format!("{}, line {number}: the value of {variable} has an unmatched quote or a space", self.name)
        })?;
        Ok(Some(value).filter(|value| !value.is_empty()))
    }

    /// Returns the line that sets `variable` in another file, or nothing if this file does not set it.
    pub(super) fn copy(&self, variable: &str) -> String {
        let Some((_, line)) = self.last_assignment(variable) else { return String::new() };
        match parse(line) {
            // Docker and kubectl understand neither quotes nor `export`.
            Some((_, value)) if is_literal(&value, "/-_.+@:,[]") => format!("{variable}={value}\n"),
            _ => format!("{line}\n"),
        }
    }

    /// Returns the number and the text of the line that counts, even if its value is invalid.
    fn last_assignment(&self, variable: &str) -> Option<(usize, &str)> {
        let assigns = |line: &str| {
            let without_value = line.split_inclusive('=').next().and_then(parse);
            without_value.is_some_and(|(name, _)| name == variable)
        };
        (1..).zip(self.text.lines()).filter(|(_, line)| assigns(line)).last()
    }
}

/// Returns the name and the value that a line assigns.
fn parse(line: &str) -> Option<(String, String)> {
    let line = format!("{line}\n");
    dotenvy::from_read_iter(line.as_bytes()).next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> EnvFile {
        EnvFile { name: "app.env".to_owned(), text: text.to_owned() }
    }

    #[test]
    fn every_spelling_gives_the_same_value() {
        for text in [
            "USER=mail",
            "export USER=\"mail\" # Ours.",
            "  USER = 'mail' ",
            "USER=old\nUSER=mail\n# USER=other\nREDIS_USER=other",
            "CA_FILE=/o'brien/my certs/ca.crt\nUSER=mail",
        ] {
            assert_eq!(file(text).get("USER").unwrap().as_deref(), Some("mail"), "{text}");
            assert_eq!(file(text).copy("USER"), "USER=mail\n", "{text}");
        }
    }

    #[test]
    fn an_invalid_value_is_copied_but_not_guessed() {
        let file = file("A=1\nCA_FILE=/my certs/ca.crt");
        assert_eq!(file.copy("CA_FILE"), "CA_FILE=/my certs/ca.crt\n");
        assert!(file.get("CA_FILE").unwrap_err().to_string().starts_with("app.env, line 2: "));
    }
}
