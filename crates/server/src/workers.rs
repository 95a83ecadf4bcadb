//! The threads of a tokio runtime.

use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// A runtime whose tasks run in the background.
pub(crate) enum Workers {
    Several(Runtime),
    /// The single-threaded scheduler, which takes less processor time for each call (docs/design/publishing.md).
    One {
        handle: Handle,
        stop: oneshot::Sender<()>,
    },
}

impl Workers {
    /// Starts `threads` workers. 0 uses all cores but one, which is left for the other runtime and the log writer. More
    /// workers than free cores only add wakeups and contention.
    pub(crate) fn start(name: &str, threads: usize) -> io::Result<Self> {
        let automatic = thread::available_parallelism().map_or(1, |processors| processors.get() - 1);
        let workers = if threads == 0 { automatic } else { threads };
        if workers > 1 {
            return Builder::new_multi_thread()
                .worker_threads(workers)
                .thread_name(name)
                .enable_all()
                .build()
                .map(Self::Several);
        }
        let runtime = Builder::new_current_thread().thread_name(name).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Self::One { handle, stop })
    }

    pub(crate) fn handle(&self) -> &Handle {
        match self {
            Self::Several(runtime) => runtime.handle(),
            Self::One { handle, .. } => handle,
        }
    }

    /// Ends the tasks without waiting for them.
    pub(crate) fn shutdown_background(self) {
        match self {
            Self::Several(runtime) => runtime.shutdown_background(),
            Self::One { stop, .. } => drop(stop),
        }
    }
}
