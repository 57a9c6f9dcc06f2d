//! Release artifacts: the commit in the version string, manual pages and the systemd unit.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::{read, root};

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The part of `build.rs` that finds the commit, compiled, and a scratch directory to run it in.
struct BuildScript {
    directory: TempDir,
    script: PathBuf,
}

impl BuildScript {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let script = directory.path().join("build-script");
        let module = root().join("src/build/commit.rs");
        let source = directory.path().join("main.rs");
        let text = format!("#[path = {module:?}] mod commit; fn main() {{ commit::embed() }}");
        std::fs::write(&source, text).unwrap();
        run(Command::new("rustc").args(["--edition", "2024", "-o"]).arg(&script).arg(source));
        BuildScript { directory, script }
    }

    fn git(&self, subdirectory: &str, arguments: &[&str]) -> String {
        let identity =
            ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"];
        run(Command::new("git")
            .current_dir(self.directory.path().join(subdirectory))
            .args(identity)
            .args(arguments))
    }

    /// Creates a repository with one commit and returns the abbreviated hash.
    fn repository(&self, name: &str) -> String {
        let repository = self.directory.path().join(name);
        std::fs::create_dir_all(&repository).unwrap();
        for file in [".commit", ".gitattributes"] {
            std::fs::copy(root().join(file), repository.join(file)).unwrap();
        }
        std::fs::write(repository.join("Cargo.toml"), "").unwrap();
        self.git(name, &["init", "-q"]);
        self.git(name, &["add", "."]);
        self.git(name, &["commit", "-q", "-m", name]);
        self.git(name, &["rev-parse", "HEAD"])[..12].to_owned()
    }

    /// Runs the script in `subdirectory` and returns the suffix that it adds to the version.
    fn version_suffix(&self, subdirectory: &str, profile: &str, commit: Option<&str>) -> String {
        let mut script = Command::new(&self.script);
        script
            .current_dir(self.directory.path().join(subdirectory))
            .env("PROFILE", profile)
            .env_remove("RSC_COMMIT");
        script.envs(commit.map(|commit| ("RSC_COMMIT", commit)));
        let output = run(&mut script);
        let version_suffix =
            output.lines().find_map(|line| line.strip_prefix("cargo::rustc-env=RSC_BUILT_FROM="));
        version_suffix.unwrap().trim().to_owned()
    }
}

#[test]
fn version_includes_the_commit() {
    let build = BuildScript::new();
    let commit = build.repository("tree");
    assert_eq!(build.version_suffix("tree", "release", None), format!("({commit})"));
    assert_eq!(build.version_suffix("tree", "release", Some("0123abcd")), "(0123abcd)");
    // Debug builds omit it, so that committing does not trigger a rebuild.
    assert_eq!(build.version_suffix("tree", "debug", None), "");

    // An archive keeps its commit, even when unpacked inside another repository.
    let archive = build.directory.path().join("archive.tar");
    build.git("tree", &["archive", "-o", archive.to_str().unwrap(), "HEAD"]);
    build.repository("other");
    for subdirectory in ["alone", "other/unpacked"] {
        let unpacked = build.directory.path().join(subdirectory);
        std::fs::create_dir_all(&unpacked).unwrap();
        run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&unpacked));
        assert_eq!(
            build.version_suffix(subdirectory, "release", None),
            format!("({commit})"),
            "{subdirectory}"
        );
    }

    std::fs::write(build.directory.path().join("tree/Cargo.toml"), "# changed").unwrap();
    assert_eq!(build.version_suffix("tree", "release", None), format!("({commit}-dirty)"));
    // A plain copy has no commit.
    std::fs::create_dir(build.directory.path().join("copy")).unwrap();
    std::fs::copy(root().join(".commit"), build.directory.path().join("copy/.commit")).unwrap();
    assert_eq!(build.version_suffix("copy", "release", None), "");
}

#[test]
fn every_command_has_a_manual_page() {
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path().join("man/man1");
    let rsc = || Command::new(env!("CARGO_BIN_EXE_rsc"));
    run(rsc().arg("man-pages").arg(&pages));
    let help = run(rsc().arg("help"));
    let names = help.lines().filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let names: BTreeSet<&str> = names.filter_map(|line| line.split_whitespace().next()).collect();
    assert!(names.contains("serve") && names.len() > 15, "{names:?}");
    for name in names {
        let page = std::fs::read_to_string(pages.join(format!("rsc-{name}.1"))).unwrap();
        assert!(page.contains(".SH SYNOPSIS"), "{page}");
    }
    assert!(std::fs::read_to_string(pages.join("rsc.1")).unwrap().contains("rsc\\-serve(1)"));
    let failed = rsc().arg("man-pages").arg("/dev/null/man1").output().unwrap();
    assert_eq!(failed.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&failed.stderr).contains("/dev/null/man1"), "{failed:?}");
}

#[test]
fn systemd_stop_timeout_covers_shutdown() {
    let unit = read("deploy/systemd/rsc.service");
    let config = read("config/rsc.toml");
    let seconds = |text: &str, key: &str| -> u64 {
        let line = text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap()
    };
    assert!(seconds(&unit, "TimeoutStopSec=") >= seconds(&config, "shutdown-timeout = ") + 5);
}

#[test]
fn image_tolerates_an_overload_as_long_as_the_chart() {
    let number_after = |text: &str, key: &str| -> u32 {
        let (_, rest) = text.split_once(key).unwrap();
        rest.split(|character: char| !character.is_ascii_digit()).next().unwrap().parse().unwrap()
    };
    let image = read("deploy/Dockerfile");
    let chart = read("deploy/helm/rsc/templates/deployment.yaml");
    let (_, probe) = chart.split_once("livenessProbe:").unwrap();
    assert_eq!(
        number_after(&image, "--interval=") * number_after(&image, "--retries="),
        number_after(probe, "periodSeconds: ") * number_after(probe, "failureThreshold: "),
    );
}
