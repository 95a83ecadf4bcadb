//! Runs folders of Python tests, each in a virtual environment with its `requirements.txt`.

use std::process::Command;

use crate::setup::Workshop;
use crate::steps::{Failure, run};

/// Installs what the tests in `folder` need, and returns the command that runs them.
pub(crate) fn command(workshop: &Workshop, folder: &str) -> Result<Command, Failure> {
    let (environment, folder) = (workshop.built("python", folder), workshop.root.join(folder));
    let advice = "Python needs its module venv, and access to PyPI.";
    run(workshop.command("python3").args(["-m", "venv"]).arg(&environment), advice)?;
    let python = || workshop.command(environment.join("bin/python"));
    run(python().args(["-m", "pip", "install", "--quiet", "-r"]).arg(folder.join("requirements.txt")), advice)?;
    let mut pytest = python();
    pytest.args(["-B", "-m", "pytest"]).current_dir(folder);
    Ok(pytest)
}
