//! Handles the signals that ask a command to stop: Ctrl-C, the SIGTERM of supervisors, and the SIGHUP of a terminal
//! that closes. Each signal is reported on standard error.

use std::io;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::terminal::notice;

/// Resolves on SIGINT or SIGTERM. From this call on, these signals no longer terminate the process. SIGHUP still does.
pub(crate) fn requested() -> io::Result<impl Future<Output = ()>> {
    let stopped = requested_despite_hangup()?;
    let mut hangup = Hangup::unless_ignored()?;
    Ok(async move {
        tokio::select! {
            () = stopped => {}
            () = hangup.reported() => drop(signal_hook::low_level::emulate_default_handler(signal_hook::consts::SIGHUP)),
        }
    })
}

/// Like [`requested`], but also resolves on SIGHUP, for a command that has to clean up.
pub(crate) fn requested_or_hung_up() -> io::Result<impl Future<Output = ()>> {
    let stopped = requested_despite_hangup()?;
    let mut hangup = Hangup::unless_ignored()?;
    Ok(async move {
        tokio::select! {
            () = stopped => {}
            () = hangup.reported() => {}
        }
    })
}

/// Like [`requested`], for a command that handles SIGHUP itself.
pub fn requested_despite_hangup() -> io::Result<impl Future<Output = ()>> {
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupted.recv() => notice!("stopping on SIGINT"),
            _ = terminated.recv() => notice!("stopping on SIGTERM"),
        }
    })
}

/// Listens for SIGHUP. It holds `None` if the process ignores that signal, as under `nohup`, because installing a
/// handler would end the ignoring.
struct Hangup(Option<Signal>);

impl Hangup {
    fn unless_ignored() -> io::Result<Self> {
        // If this file can't be read, no handler is installed, and SIGHUP keeps whatever effect it has.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        let is_ignored = mask.is_none_or(|mask| mask >> (signal_hook::consts::SIGHUP - 1) & 1 == 1);
        Ok(Self((!is_ignored).then(|| signal(SignalKind::hangup())).transpose()?))
    }

    /// Waits for SIGHUP, and reports it on standard error. Never completes if the signal is ignored.
    async fn reported(&mut self) {
        match &mut self.0 {
            Some(hangup) => _ = hangup.recv().await,
            None => std::future::pending().await,
        }
        notice!("stopping on SIGHUP");
    }
}
