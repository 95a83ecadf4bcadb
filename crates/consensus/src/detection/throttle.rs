//! [`DiskThrottle`]: slows publishers down as a replica's disk fills, so that freeing space keeps up with them
//! (docs/design/limits.md).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// All nodes together may write a disk's *room*, the bytes until it refuses messages, in this time. That is several
/// times as long as the news of a filling disk takes to reach them.
const FILL_TIME: Duration = Duration::from_secs(2);

/// A disk with this much room slows nobody down.
const ROOM_BYTES_MAX: u64 = 8 << 30;

/// Less room counts as this much, so that a disk that frees nothing does fill up, and publishers get an error.
const ROOM_BYTES_MIN: u64 = 4 << 20;

/// The longest delay of a reply. It is well below the clients' timeout for an attempt.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// A smaller append gets only its proportion of the delay, so that single messages hardly wait for others' batches.
const FULL_DELAY_BYTES: usize = 64 << 10;

/// The disks of the cluster that have little room, and what this node's leaders have recently written to them.
#[derive(Default)]
pub(crate) struct DiskThrottle {
    disks: Mutex<BTreeMap<u64, FillingDisk>>,
}

struct FillingDisk {
    room: u64,
    /// When the appends so far will have been written, at the rate that the room allows.
    paid_at: Instant,
}

impl DiskThrottle {
    /// Records a node's room. `None` means that it is unknown, or that the disk already refuses messages.
    pub(crate) fn set_room(&self, node: u64, room: Option<u64>) {
        let mut disks = self.disks.lock();
        match room.filter(|room| *room < ROOM_BYTES_MAX) {
            Some(room) => disks.entry(node).or_insert(FillingDisk { room, paid_at: Instant::now() }).room = room,
            None => _ = disks.remove(&node),
        }
    }

    pub(crate) fn room(&self, node: u64) -> Option<u64> {
        self.disks.lock().get(&node).map(|disk| disk.room)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.disks.lock().is_empty()
    }

    /// Charges an append to the disks of its replicas, and returns the earliest time for its reply. Each of the
    /// cluster's `nodes` may use an equal part of a disk's rate.
    pub(crate) fn charge(&self, replicas: &[u64], nodes: usize, bytes: usize) -> Instant {
        let now = Instant::now();
        let mut paid_at = now;
        for (_, disk) in self.disks.lock().iter_mut().filter(|(node, _)| replicas.contains(node)) {
            let cost = FILL_TIME.mul_f64((bytes * nodes) as f64 / disk.room.max(ROOM_BYTES_MIN) as f64);
            disk.paid_at = (disk.paid_at.max(now) + cost).min(now + DELAY_MAX);
            paid_at = paid_at.max(disk.paid_at);
        }
        now + (paid_at - now).mul_f64((bytes as f64 / FULL_DELAY_BYTES as f64).min(1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn delay_ms(throttle: &DiskThrottle, replicas: &[u64], bytes: usize) -> u128 {
        (throttle.charge(replicas, 3, bytes) - Instant::now()).as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn the_fullest_disk_of_a_partition_delays_its_batches_and_hardly_its_single_messages() {
        let throttle = DiskThrottle::default();
        throttle.set_room(1, Some(ROOM_BYTES_MAX));
        assert!(throttle.is_idle());
        throttle.set_room(2, Some(96 << 20));
        throttle.set_room(3, Some(24 << 20));
        assert_eq!([(); 3].map(|()| delay_ms(&throttle, &[1, 2, 3], MIB)), [250, 500, 750]);
        assert_eq!(delay_ms(&throttle, &[1, 2, 3], 100), 1);
        assert_eq!(delay_ms(&throttle, &[1, 4, 5], MIB), 0, "these replicas have room");
        assert_eq!(delay_ms(&throttle, &[3], 100 * MIB), DELAY_MAX.as_millis());
        throttle.set_room(3, None);
        assert_eq!(delay_ms(&throttle, &[3], MIB), 0, "a disk that refuses messages slows nobody down");
    }
}
