//! Detects whether output to a pipe was read. A pipe buffers up to 64 KiB, which its reader may never read.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;
use tokio::time::sleep;

/// The number of polls before the first pause. Most readers read at once, so that a pause would only slow the output.
const BUSY_POLLS: u32 = 50;

/// Longest pause between two polls.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// Whether standard output is a pipe.
pub(crate) fn is_output() -> bool {
    let output = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    output.and_then(|output| output.metadata()).is_ok_and(|metadata| metadata.file_type().is_fifo())
}

/// Waits until the pipe's reader has read everything.
///
/// # Errors
/// `BrokenPipe` if the reader exits before that.
pub(crate) async fn wait_until_read() -> io::Result<()> {
    let mut pause = Duration::from_micros(100);
    for look in 0_u32.. {
        // If the system can't report the unread bytes, assume that there are none.
        if rustix::io::ioctl_fionread(io::stdout()).unwrap_or_default() == 0 {
            break;
        }
        let output = io::stdout();
        let mut ends = [PollFd::new(&output, PollFlags::empty())];
        poll(&mut ends, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        if ends[0].revents().contains(PollFlags::ERR) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if look < BUSY_POLLS {
            tokio::task::yield_now().await;
        } else {
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }
    Ok(())
}
