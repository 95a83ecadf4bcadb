//! The name under which a subscription's status lists a consumer.

use std::sync::LazyLock;

use crate::error::ClientError;

const NAME_BYTES_MAX: usize = 128;

/// Returns `hostname:pid`.
pub(crate) fn of_this_process() -> String {
    static HOST: LazyLock<String> = LazyLock::new(|| {
        let of_kernel = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
        let of_environment = || ["HOSTNAME", "COMPUTERNAME"].into_iter().find_map(|name| std::env::var(name).ok());
        of_kernel.or_else(of_environment).unwrap_or_else(|| "unknown".to_owned())
    });
    of_process(&HOST, std::process::id())
}

/// Formats `host:pid` within the limit on bytes. A long host name is shortened, never the pid, because the pid
/// distinguishes the workers of one host.
fn of_process(host: &str, pid: u32) -> String {
    let host = host.replace(char::is_control, "");
    let suffix = format!(":{pid}");
    format!("{}{suffix}", &host[..host.floor_char_boundary(NAME_BYTES_MAX - suffix.len())])
}

pub(crate) fn check(name: &str) -> Result<(), ClientError> {
    let fault = if name.len() > NAME_BYTES_MAX {
        format!("has {} bytes; the limit is {NAME_BYTES_MAX}", name.len())
    } else if name.contains(char::is_control) {
        "must have no control characters".to_owned()
    } else {
        return Ok(());
    };
    Err(ClientError::invalid_setting(format!("consumer_name {name:?} {fault}")).with_fact("field", "consumer_name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_is_valid_and_keeps_the_pid() {
        assert_eq!(of_process("worker-3\n", 4711), "worker-3:4711");
        let long = of_process(&"é".repeat(100), 4711);
        assert!(long.ends_with("é:4711") && check(&long).is_ok(), "{long}");
    }

    #[test]
    fn a_name_beyond_the_limit_or_with_a_control_character_is_refused() {
        assert_eq!(check(&"a".repeat(128)), Ok(()));
        assert!(check(&"a".repeat(129)).is_err_and(|error| error.message().contains("129 bytes; the limit is 128")));
        assert!(check("a\tb").is_err());
    }
}
