//! Checks that the documentation matches the code.

use std::collections::BTreeSet;
use std::path::PathBuf;

use rsc_testkit::Daemon;

use super::{read, root};

/// Lists the source files with one of the given suffixes.
fn files(endings: &[&str]) -> Vec<PathBuf> {
    let (mut found, mut todo) = (Vec::new(), vec![root().to_owned()]);
    while let Some(directory) = todo.pop() {
        for entry in std::fs::read_dir(&directory).unwrap() {
            let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
            let name = name.to_string_lossy().into_owned();
            if path.is_dir() {
                if name != "target" && name != "node_modules" && !name.starts_with('.') {
                    todo.push(path);
                }
            } else if endings.iter().any(|ending| name.ends_with(ending)) {
                found.push(path);
            }
        }
    }
    found
}

/// Returns the text after each occurrence of `before`.
fn after<'t>(text: &'t str, before: &'t str) -> impl Iterator<Item = &'t str> {
    text.match_indices(before).map(move |(at, _)| &text[at + before.len()..])
}

#[test]
fn relative_links_resolve() {
    let mut seen = 0;
    for file in files(&[".md"]) {
        let text = read(&file);
        for target in after(&text, "](").filter_map(|rest| rest.split(')').next()) {
            let path = target.split('#').next().unwrap_or_default();
            if path.is_empty() || path.contains("://") {
                continue;
            }
            seen += 1;
            let directory = file.parent().unwrap();
            assert!(directory.join(path).exists(), "{}: broken link {target}", file.display());
        }
    }
    assert!(seen > 20, "only {seen} links found");
}

#[test]
fn protocol_references_resolve() {
    let protocol = read("docs/protocol.md");
    let sections: BTreeSet<&str> =
        protocol.lines().filter_map(|line| Some(line.strip_prefix('#')?.split_once(' ')?.1)).collect();
    let mut seen = 0;
    for file in files(&[".rs", ".lua", ".toml", ".md"]) {
        // A reference can span comment lines.
        let text = read(&file);
        let words: Vec<&str> =
            text.split_whitespace().filter(|word| !["//", "///", "//!", "--", "#"].contains(word)).collect();
        for name in after(&words.join(" "), "protocol: \"").filter_map(|rest| rest.split('"').next()) {
            assert!(sections.contains(name), "{}: no protocol section {name:?}", file.display());
            seen += 1;
        }
    }
    assert!(seen > 50, "only {seen} references found");
}

#[test]
fn failure_modes_name_existing_tests_and_metrics() {
    let path = files(&["failure-modes.md"]).pop().unwrap();
    let (page, metrics) = (read(&path), read(files(&["metrics.md"]).pop().unwrap()));
    let tests: Vec<_> =
        after(&page, "[`").filter_map(|rest| rest.split(')').next()?.split_once("`](")).collect();
    assert!(tests.len() > 20, "only {} tests found", tests.len());
    for (name, file) in tests {
        let source = read(path.parent().unwrap().join(file));
        assert!(source.contains(&format!("fn {name}(")), "{file} has no test {name}");
    }
    for name in after(&page, "`rsc_").filter_map(|rest| rest.split('`').next()) {
        assert!(metrics.contains(&format!("`rsc_{name}`")), "unknown metric rsc_{name}");
    }
}

/// Returns the arguments of each `curl` command in the code blocks of `text`.
fn curl_commands(text: &str) -> Vec<Vec<String>> {
    let blocks = text.split("```").skip(1).step_by(2).map(|block| block.replace("\\\n", " "));
    blocks.filter(|block| block.trim_start().starts_with("curl ")).map(|block| shell_words(&block)).collect()
}

/// Splits a shell command into words. Supports only single quotes.
fn shell_words(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (at, part) in command.split('\'').enumerate() {
        if at % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

#[tokio::test]
async fn readme_requests_succeed() {
    let daemon = Daemon::memory().start();
    rsc_client::install_crypto_provider();
    let http = reqwest::Client::new();
    let commands = curl_commands(&read("README.md"));
    assert_eq!(commands.len(), 5);
    for words in commands {
        let (mut url, mut body) = (None, None);
        let mut rest = words[1..].iter();
        while let Some(word) = rest.next() {
            match word.as_str() {
                "-s" => {}
                "-H" => assert_eq!(rest.next().unwrap(), "content-type: application/json"),
                "-d" => body = rest.next().cloned(),
                word => url = word.strip_prefix("http://127.0.0.1:8080/"),
            }
        }
        let url = format!("http://{}/{}", daemon.address(), url.unwrap());
        let request = match body {
            Some(body) => http.post(&url).header("content-type", "application/json").body(body),
            None => http.get(&url),
        };
        let response = request.send().await.unwrap();
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert!(status.is_success(), "{words:?}: {status} {text}");
    }
}
