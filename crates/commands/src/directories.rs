//! Paths of the user's files, by the XDG conventions.

use crate::failure::Failure;
use std::env;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Returns the path of the file with the contexts.
pub(crate) fn config_file() -> Result<PathBuf, Failure> {
    Ok(directory("XDG_CONFIG_HOME", ".config")?.join("config.toml"))
}

/// Returns the path of the development cluster's state file.
pub(crate) fn dev_state_file() -> Result<PathBuf, Failure> {
    Ok(directory("XDG_STATE_HOME", ".local/state")?.join("dev.json"))
}

/// Returns the default data directory of a development cluster.
pub(crate) fn dev_data() -> Result<PathBuf, Failure> {
    Ok(directory("XDG_DATA_HOME", ".local/share")?.join("dev"))
}

/// Replaces a file atomically. Only its owner can read the new file.
pub(crate) fn replace_file(path: &Path, text: &str) -> Result<(), Failure> {
    let directory = path.parent().unwrap_or(Path::new("."));
    let write = || {
        fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        file.persist(path).map_err(|error| error.error)
    };
    match write() {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::new(format!("{} can't be written: {error}", path.display()))
            .advise("check the permissions of the directory")),
    }
}

/// Returns Quorate's directory below the one that the environment `variable` names, or else below `$HOME/below_home`.
fn directory(variable: &str, below_home: &str) -> Result<PathBuf, Failure> {
    let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let root = set(variable).or_else(|| set("HOME").map(|home| home.join(below_home)));
    let root =
        root.ok_or_else(|| Failure::new("the home directory is unknown").advise(format!("set HOME or {variable}")))?;
    Ok(root.join("quorate"))
}
