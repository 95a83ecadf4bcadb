//! Runs the Rust client page's programs and `Cargo.toml` lines, exactly as printed.

#![allow(clippy::unwrap_used)]

use std::env;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::support::{Cluster, blocks, finish, page};

const RUST_PAGE: &str = "docs/clients/rust.md";
/// The names and sources of the page's programs, in its order.
const PROGRAMS: [(&str, &str); 5] = [
    ("hello", include_str!("readme/hello.rs")),
    ("publish", include_str!("readme/publish.rs")),
    ("work", include_str!("readme/work.rs")),
    ("batch", include_str!("readme/batch.rs")),
    ("bus", include_str!("readme/bus.rs")),
];

/// The programs, each run in a process of its own by [`program`].
mod programs {
    mod hello {
        include!("readme/hello.rs");

        #[test]
        #[ignore = "started by the_rust_page_works_as_printed"]
        fn program() {
            main().unwrap();
        }
    }

    mod publish {
        include!("readme/publish.rs");

        #[test]
        #[ignore = "started by the_rust_page_works_as_printed"]
        fn program() {
            main().unwrap();
        }
    }

    mod work {
        include!("readme/work.rs");

        #[test]
        #[ignore = "started by the_rust_page_works_as_printed"]
        fn program() {
            main().unwrap();
        }
    }

    mod batch {
        include!("readme/batch.rs");

        #[test]
        #[ignore = "started by the_rust_page_works_as_printed"]
        fn program() {
            main().unwrap();
        }
    }

    mod bus {
        include!("readme/bus.rs");

        #[test]
        #[ignore = "started by the_rust_page_works_as_printed"]
        fn program() {
            main().unwrap();
        }
    }
}

fn program(name: &str, servers: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args([&format!("readme::programs::{name}::program"), "--exact", "--ignored", "--nocapture"]);
    command.env("QUORATE_SERVER", servers).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
fn the_rust_page_works_as_printed() {
    let text = page(RUST_PAGE);
    assert_eq!(blocks(&text, "rust"), PROGRAMS.map(|(_, source)| source));
    let outputs = blocks(&text, "text");
    assert_eq!(outputs.len(), PROGRAMS.len());

    let cluster = Cluster::start(1);
    let servers = cluster.servers().join(",");
    for ((name, _), expected) in PROGRAMS.into_iter().zip(&outputs) {
        let mut command = program(name, &servers);
        if name == "work" {
            Worker::start(command).wait_for(expected);
        } else {
            // The test harness prints lines of its own around the program's.
            let printed = finish(command.spawn().unwrap(), &[name]).ok().text();
            assert!(printed.contains(expected.as_str()), "the program {name} printed:\n{printed}");
        }
    }
}

/// A program that runs until it is stopped.
struct Worker {
    process: Child,
    lines: mpsc::Receiver<String>,
}

impl Worker {
    fn start(mut command: Command) -> Worker {
        let mut process = command.stderr(Stdio::inherit()).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Worker { process, lines }
    }

    /// Waits until the program has printed each line of `expected`, in any order.
    fn wait_for(&mut self, expected: &str) {
        let mut missing: Vec<&str> = expected.lines().collect();
        while !missing.is_empty() {
            let printed = self.lines.recv_timeout(Duration::from_secs(60)).expect(expected);
            missing.retain(|line| !printed.ends_with(*line));
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// Packages the client crates, and checks the page's programs against them offline, with the page's dependencies.
/// The programs are a separate workspace and cargo runs in another directory, so no setting of the repository applies.
/// The build output is kept for the next run.
#[test]
fn the_rust_examples_compile_against_only_the_packaged_client_crate() {
    let repository = repository();
    let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join("readme");
    let names = ["quorate-types", "quorate-proto", "quorate-client"];
    let mut pack = cargo(&repository, &["package", "--offline", "--no-verify", "--allow-dirty", "--quiet"]);
    for name in names {
        pack.args(["--package", name]);
    }
    succeed(pack.arg("--target-dir").arg(&kept));

    // Use the same path each time, or the target directory would grow with every run.
    let sources = kept.join("sources");
    _ = fs::remove_dir_all(&sources);
    let program = sources.join("program");
    fs::create_dir_all(program.join("src/bin")).unwrap();
    let directory = |name: &str| sources.join(format!("{name}-{}", env!("CARGO_PKG_VERSION")));
    for name in names {
        let package = kept.join("package").join(format!("{name}-{}.crate", env!("CARGO_PKG_VERSION")));
        // Packaged files have a fixed old timestamp; touch them so that cargo rebuilds.
        succeed(Command::new("tar").args(["--touch", "-xzf"]).arg(package).arg("-C").arg(&sources));
    }
    for (name, source) in PROGRAMS {
        fs::write(program.join(format!("src/bin/{name}.rs")), source).unwrap();
    }
    fs::copy(repository.join("Cargo.lock"), program.join("Cargo.lock")).unwrap();

    let dependencies = blocks(&page(RUST_PAGE), "toml").remove(0);
    let source = "git = \"https://example.com/quorate.git\"";
    let packed = format!("path = {:?}", directory(names[2]));
    assert!(dependencies.contains(source), "{dependencies}");
    let mut manifest = "[package]\nname = \"program\"\nedition = \"2024\"\n\n".to_owned();
    manifest += &dependencies.replace(source, &packed);
    manifest += "\n[workspace]\n\n[profile.dev]\ndebug = false\nincremental = false\n\n[patch.crates-io]\n";
    for name in &names[..2] {
        manifest += &format!("{name} = {{ path = {:?} }}\n", directory(name));
    }
    fs::write(program.join("Cargo.toml"), manifest).unwrap();

    let elsewhere = tempfile::tempdir().unwrap();
    let mut check = cargo(elsewhere.path(), &["check", "--offline", "--quiet"]);
    succeed(check.arg("--manifest-path").arg(program.join("Cargo.toml")).arg("--target-dir").arg(&kept));
}

/// Prepares a cargo command without the environment of the cargo that runs this test.
fn cargo(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(directory);
    for (name, _) in env::vars_os() {
        let set_by_cargo = name.to_str().is_some_and(|name| name.starts_with("CARGO_") && name != "CARGO_HOME");
        if set_by_cargo || name == "RUSTFLAGS" {
            command.env_remove(name);
        }
    }
    command
}

#[track_caller]
fn succeed(command: &mut Command) {
    let Output { status, stderr, .. } = command.output().unwrap();
    assert!(status.success(), "{command:?}\n{}", String::from_utf8_lossy(&stderr));
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
