//! Compiles the libraries that tests preload into child processes. Needs Linux and `cc`.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles `src/os/NAME.c` into `directory`, and returns the path for `LD_PRELOAD`.
pub(crate) fn compile(name: &str, directory: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/os/{name}.c"));
    let library = directory.join(format!("{name}.so"));
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-o"])
        .arg(&library)
        .arg(source)
        .status()
        .unwrap_or_else(|error| panic!("failed to run cc: {error}"));
    assert!(compiled.success(), "failed to compile {name}.c: {compiled}");
    library
}

/// Returns a library in `directory` with which every host name takes 3 s to resolve to 127.0.0.1.
pub fn slow_dns_library(directory: &Path) -> PathBuf {
    compile("slow_dns", directory)
}
