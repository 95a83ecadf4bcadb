//! The cost of a load for the whole machine: processor time, disk writes and cache flushes, from the kernel's counters.

use crate::disk;
use crate::failure::Failure;
use crate::figures::median;
use crate::steal::StealMeter;
use nix::sys::stat::{major, minor};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A resource that is busy for this share of the time limits the load.
const SATURATED: f64 = 0.85;
/// The kernel's sector size in disk statistics, regardless of the hardware's.
const SECTOR_BYTES: f64 = 512.0;

/// The cost of a load. The disk's figures are 0 if the data isn't on a block device.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Cost {
    /// Share of the time in which the processors worked.
    pub cpu_busy: f64,
    /// Share of the time in which the disk had requests.
    pub disk_busy: f64,
    /// Bytes written, including those that were still in the page cache at the end.
    pub disk_bytes: f64,
    /// Flushes of the disk's cache.
    pub flushes: f64,
    /// The host's steal time, in percent of a processor.
    pub steal: f64,
}

/// Names what limits a load, given how busy processors and disk were.
#[must_use]
pub fn bottleneck(cpu_busy: f64, disk_busy: f64) -> &'static str {
    match (cpu_busy >= SATURATED, disk_busy >= SATURATED) {
        (true, _) => "processors",
        (false, true) => "disk",
        (false, false) => "round trips",
    }
}

/// Measures the machine, and the disk of one directory.
pub struct Meter {
    directory: File,
    /// The statistics of the directory's block device.
    device: PathBuf,
    started: Instant,
    before: Counters,
    steal: StealMeter,
}

impl Meter {
    /// Writes out the page cache, and starts measuring.
    ///
    /// # Errors
    /// If the directory or the counters can't be read.
    pub fn start(directory: &Path) -> Result<Meter, Failure> {
        let directory = File::open(directory)?;
        let device = directory.metadata()?.dev();
        let mut device = PathBuf::from(format!("/sys/dev/block/{}:{}", major(device), minor(device)));
        // Flushes are counted for whole disks only.
        device.push(if device.join("partition").exists() { "../stat" } else { "stat" });
        sync(&directory)?;
        Ok(Meter {
            before: Counters::read(&device)?,
            directory,
            device,
            started: Instant::now(),
            steal: StealMeter::start(),
        })
    }

    /// Returns the cost since the start.
    ///
    /// # Errors
    /// If the counters can't be read.
    pub fn stop(self) -> Result<Cost, Failure> {
        let before = self.before;
        let after = Counters::read(&self.device)?;
        let elapsed = self.started.elapsed();
        let steal = self.steal.percent();
        sync(&self.directory)?;
        Ok(Cost {
            cpu_busy: 1.0 - (after.idle_ticks - before.idle_ticks) / (after.ticks - before.ticks).max(1.0),
            disk_busy: (after.disk_ms - before.disk_ms) / 1e3 / elapsed.as_secs_f64(),
            disk_bytes: (Counters::read(&self.device)?.sectors - before.sectors) * SECTOR_BYTES,
            flushes: after.flushes - before.flushes,
            steal,
        })
    }
}

fn sync(directory: &File) -> std::io::Result<()> {
    Ok(nix::unistd::syncfs(directory)?)
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Counters {
    ticks: f64,
    idle_ticks: f64,
    sectors: f64,
    disk_ms: f64,
    flushes: f64,
}

impl Counters {
    fn read(device: &Path) -> Result<Counters, Failure> {
        Ok(Counters::parse(&fs::read_to_string("/proc/stat")?, &fs::read_to_string(device).unwrap_or_default()))
    }

    /// The fields are described in `proc_stat(5)` and in the kernel's `Documentation/block/stat.rst`.
    fn parse(cpu: &str, disk: &str) -> Counters {
        let sum = |text: &str, first: usize, count: usize| {
            text.split_whitespace().skip(first).take(count).filter_map(|field| field.parse::<f64>().ok()).sum()
        };
        let [sectors, disk_ms, flushes] = [6, 9, 15].map(|field| sum(disk, field, 1));
        Counters { ticks: sum(cpu, 1, 8), idle_ticks: sum(cpu, 4, 2), sectors, disk_ms, flushes }
    }
}

/// Measures plain appends with `fdatasync` in a directory for about two seconds, and describes the machine.
///
/// # Errors
/// If the directory can't be written to.
pub fn describe(directory: &Path) -> Result<String, Failure> {
    let append_seconds = synced_append_seconds(directory, 4 << 10)?;
    let bytes_per_second = disk::replicated_bytes_per_second(directory)?;
    Ok(format!(
        "{} processors. Data in {} (TMPDIR): a synced append of 4 KiB takes {:.2} ms. Three replicas that \
         only append and sync store {:.0} MB/s each, or {:.0} messages of 1 KiB per second.",
        std::thread::available_parallelism()?,
        directory.display(),
        append_seconds * 1e3,
        bytes_per_second / 1e6,
        bytes_per_second / 1024.0
    ))
}

fn synced_append_seconds(directory: &Path, bytes: usize) -> Result<f64, Failure> {
    let mut file = tempfile::tempfile_in(directory)?;
    let mut block = vec![0; bytes];
    let mut seconds = Vec::new();
    fastrand::fill(&mut block);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(1) && seconds.len() < 256 {
        let at = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        seconds.push(at.elapsed().as_secs_f64());
    }
    Ok(median(&seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_counters_treat_iowait_as_idle_and_exclude_guest_time() {
        let counters =
            Counters::parse("cpu  1 2 3 40 50 0 4 0 7 7\ncpu0 9", "0 1 2 3 4 5 60 7 8 90 10 11 12 13 14 150 16");
        assert_eq!(counters, Counters { ticks: 100.0, idle_ticks: 90.0, sectors: 60.0, disk_ms: 90.0, flushes: 150.0 });
    }
}
