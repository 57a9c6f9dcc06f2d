//! Checks that the documentation matches the code.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{anchors, read, root};

/// Lists the source files with one of the given suffixes.
pub(super) fn files(endings: &[&str]) -> Vec<PathBuf> {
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
            let (path, section) = target.split_once('#').unwrap_or((target, ""));
            // A quote follows the type arguments of a call in Go.
            if path.contains("://") || path.starts_with('"') {
                continue;
            }
            seen += 1;
            let page = if path.is_empty() { file.clone() } else { file.with_file_name(path) };
            let resolves = page.exists() && (section.is_empty() || anchors(&read(&page)).contains(section));
            assert!(resolves, "{}: broken link {target}", file.display());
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
