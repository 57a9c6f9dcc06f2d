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
        for rest in read(&file).split(prefix).skip(1).filter(|_| !path.contains("tests")) {
            let name = rest.split(|character: char| !character.is_alphanumeric()).next().unwrap();
            assert!(!layers[own + 1..].iter().any(|layer| layer == name), "{folder}/{path} imports {name}");
            imports += 1;
        }
    }
    assert!(imports > 0, "found no imports in {folder}");
}

#[test]
fn modules_import_only_from_lower_layers() {
    check("src", "crate::", &listed_in("src/main.rs"));
    check("src/cli", "crate::cli::", &listed_in("src/cli/mod.rs"));
    check("crates/cli/src", "crate::", &listed_in("crates/cli/src/lib.rs"));
    check("crates/sidecar/src", "crate::", &listed_in("crates/sidecar/src/lib.rs"));
    check("src/http", "crate::http::", &listed_in("src/http/mod.rs"));
    for folder in ["actors/src", "crates/coordinator/src"] {
        let table = read(format!("{folder}/lib.rs"));
        let mut layers: Vec<String> =
            table.lines().filter(|line| line.starts_with("//! |")).flat_map(quoted).collect();
        layers.reverse();
        check(folder, "crate::", &layers);
    }
}
