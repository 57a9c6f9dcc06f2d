//! Checks that modules import in the direction that their parent documents.

use super::docs::files;
use super::{read, root};

/// Returns the words between backticks.
fn quoted(text: &str) -> impl Iterator<Item = String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned)
}

/// Returns the modules that `file` lists in its comment, lowest first.
fn listed_in(file: &str) -> Vec<String> {
    let text = read(file);
    quoted(text.split_once("before it:").unwrap().1.split_once('.').unwrap().0).collect()
}

/// Returns the modules in the first column of the table in the comment of `file`, lowest first.
fn table_in(file: &str) -> Vec<String> {
    let text = read(file);
    let first_cells = text.lines().filter_map(|line| line.strip_prefix("//! |")?.split('|').next());
    let mut layers: Vec<String> = first_cells.flat_map(quoted).collect();
    layers.reverse();
    layers
}

/// Checks that no file in `folder` has a path that starts with `prefix` and names a higher layer.
fn check(folder: &str, prefix: &str, layers: &[String]) {
    let mut imports = 0;
    for file in files(&[".rs"]) {
        let Ok(path) = file.strip_prefix(root().join(folder)) else { continue };
        let path = path.to_str().unwrap();
        let Some(own) = layers.iter().position(|layer| path.split(['/', '.']).next() == Some(layer.as_str()))
        else {
            continue;
        };
        let is_test_code = path.contains("tests") || path.contains("simulation/");
        for rest in read(&file).split(prefix).skip(1).filter(|_| !is_test_code) {
            let name = rest
                .split(|character: char| !character.is_alphanumeric() && character != '_')
                .next()
                .unwrap();
            assert!(!layers[own + 1..].iter().any(|layer| layer == name), "{folder}/{path} imports {name}");
            imports += 1;
        }
    }
    assert!(imports > 0, "found no imports in {folder}");
}

#[test]
fn modules_import_only_from_lower_layers() {
    check("src", "crate::", &listed_in("src/main.rs"));
    check("src/commands", "crate::commands::", &listed_in("src/commands/mod.rs"));
    for folder in ["crates/process/src", "crates/cli/src", "crates/sidecar/src", "crates/relay/src"] {
        check(folder, "crate::", &listed_in(&format!("{folder}/lib.rs")));
    }
    check("src/http", "crate::http::", &listed_in("src/http/mod.rs"));
    for folder in ["actors/src", "crates/coordinator/src", "crates/consumer-core/src"] {
        check(folder, "crate::", &table_in(&format!("{folder}/lib.rs")));
    }
    let monitoring = "crates/coordinator/src/monitoring";
    check(monitoring, "crate::monitoring::", &table_in(&format!("{monitoring}/mod.rs")));
    for module in ["schedule", "session", "shared"] {
        let folder = format!("crates/consumer-core/src/{module}");
        check(&folder, "use super::", &table_in(&format!("{folder}/mod.rs")));
    }
}

/// Checks that the crate in `crates/{folder}` depends on none of the crates in `names`.
fn check_independent(folder: &str, names: &[&str]) {
    let manifest: toml::Table = read(format!("crates/{folder}/Cargo.toml")).parse().unwrap();
    let dependencies = manifest["dependencies"].as_table().unwrap();
    for name in names {
        assert!(!dependencies.contains_key(*name), "{folder} depends on {name}");
    }
}

#[test]
fn cores_depend_on_no_crate_that_does_io() {
    for core in ["consumer-core", "group-core"] {
        check_independent(core, &["tokio", "redis", "rsc-io", "rsc-redis", "parking_lot"]);
    }
}

#[test]
fn commands_depend_neither_on_each_other_nor_on_the_server() {
    for folder in ["process", "cli", "sidecar", "relay"] {
        check_independent(
            folder,
            &["rsc-cli", "rsc-sidecar", "rsc-relay", "rsc-coordinator", "rsc-actors", "rsc-store"],
        );
    }
    check_independent("cli", &["rsc-redis"]);
}

#[test]
fn only_the_problems_modules_derive_problems() {
    let modules =
        ["crates/coordinator/src/monitoring/problems/", "crates/coordinator/src/memory/problems.rs"];
    for file in files(&[".rs"]) {
        let path = file.strip_prefix(root()).unwrap().to_str().unwrap();
        if !modules.iter().any(|module| path.starts_with(module)) && !path.contains("tests") {
            let text = read(&file);
            let production = text.split("#[cfg(test)]\nmod tests").next().unwrap();
            assert!(!production.contains(" Problem::new("), "{path} derives a problem");
        }
    }
}
