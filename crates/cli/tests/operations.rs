//! Runs the token refresh of docs/operating/identity-providers.md, with a stand-in for curl.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::Command;

use crate::support::{blocks, page};

#[test]
fn a_failed_token_refresh_keeps_the_previous_token() {
    let directory = tempfile::tempdir().unwrap();
    let token = directory.path().join("token.jwt");
    fs::write(&token, "old\n").unwrap();
    let refresh = blocks(&page("docs/operating/identity-providers.md"), "bash").remove(0);
    for (curl, expected) in [
        ("return 22", "old\n"),
        (r#"echo '{"error": "invalid_client"}'"#, "old\n"),
        (r#"echo '{"access_token": "new"}'"#, "new\n"),
    ] {
        let commands = format!("curl() {{ {curl}; }}\n{refresh}");
        let result = Command::new("sh").args(["-c", commands.as_str()]).current_dir(directory.path()).output().unwrap();
        assert_eq!(result.status.success(), expected == "new\n", "{curl}");
        assert_eq!(fs::read_to_string(&token).unwrap(), expected, "{curl}");
    }
}
