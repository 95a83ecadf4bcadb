//! Kafka's jars, and the Java programs of the client tests.

use crate::clients;
use crate::steps::{Done, Failure, run};
use crate::tidy;
use crate::workspace::Workspace;
use std::fs;
use std::path::PathBuf;

/// The directory for `KAFKA_HOME`. It has the jars in `libs`, and the compiled programs in `classes`.
pub(crate) fn home(workspace: &Workspace) -> PathBuf {
    workspace.built("kafka", "home")
}

fn sources() -> String {
    format!("{}/kafka-programs/java", clients::DIRECTORY)
}

/// Downloads the jars, unless they were downloaded for the same `pom.xml`.
pub(crate) fn download(workspace: &Workspace) -> Result<Done, Failure> {
    let pom = workspace.root.join(sources()).join("pom.xml");
    let home = home(workspace);
    let wanted = fs::read(&pom).ok();
    let stamp = home.join("downloaded.xml");
    if wanted.is_some() && wanted == fs::read(&stamp).ok() {
        return Ok(Done::Passed);
    }
    // Jars of another version must not stay. The directory may not exist yet.
    _ = fs::remove_dir_all(&home);
    let mut maven = workspace.command("mvn");
    maven.args(["--quiet", "--batch-mode", "enforcer:enforce", "dependency:copy-dependencies", "--file"]).arg(&pom);
    run(maven.arg(format!("-DoutputDirectory={}", home.join("libs").display())), "Install Maven 3.10 and Java 25.")?;
    let unwritable = |error| Failure::new(format!("{}: {error}.", stamp.display()), "Check the directory's rights.");
    fs::copy(&pom, &stamp).map(|_| Done::Passed).map_err(unwritable)
}

/// Compiles the programs against the jars. A warning is an error.
pub(crate) fn compile(workspace: &Workspace) -> Result<Done, Failure> {
    download(workspace)?;
    let home = home(workspace);
    let sources = sources();
    let files = tidy::files_with_extension(&workspace.root, &["java"])?;
    let mut javac = workspace.command("javac");
    javac.args(["-Xlint:all,-path", "-Werror", "-proc:none", "-cp"]).arg(home.join("libs/*"));
    javac.arg("-d").arg(home.join("classes")).args(files.iter().filter(|path| path.starts_with(&sources)));
    run(javac.current_dir(&workspace.root), "Fix the first error above.")
}
