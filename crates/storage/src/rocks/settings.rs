//! RocksDB's settings, chosen for durability first. `docs/internals/data-layout.md` gives the reasons, and
//! `docs/design/storage.md` those for the log table.

use std::time::Duration;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, Options, WriteBufferManager,
};

use crate::engine::Table;

/// The RocksDB settings that an operator can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RocksOptions {
    /// Memory for write buffers and the block cache together, in bytes; raised to [`RocksOptions::MEMORY_BYTES_MIN`] if
    /// lower. Write buffers take at most half. The rest caches blocks of SST files.
    pub memory_bytes: usize,
    /// Number of threads that read rows.
    pub reader_threads: usize,
    /// Maximum number of files that the database keeps open.
    pub open_files: u32,
    /// Longest delay before the space of deleted log entries is reclaimed, so that several deletions share one pass.
    pub reclaim_delay: Duration,
    /// Time after which the open journal file is sealed, and minimum time between two sweeps. A sweep removes deleted
    /// entries from files that hold too little garbage to be rewritten otherwise.
    pub sweep_interval: Duration,
    /// Whether commits go to the journal once the feature level allows it. If not, RocksDB holds the whole log, and a
    /// directory that already has a journal isn't opened.
    pub journal: bool,
}

impl RocksOptions {
    /// The minimum of `memory_bytes`.
    pub const MEMORY_BYTES_MIN: usize = 1 << 20;

    pub(super) fn memory(&self) -> usize {
        self.memory_bytes.max(RocksOptions::MEMORY_BYTES_MIN)
    }

    /// Size of the log table's write buffer. A larger buffer means fewer flushes, and longer runs of one replica's
    /// entries in the blob files.
    pub(super) fn log_buffer_bytes(&self) -> usize {
        // The buffer gets a quarter of the memory, because two buffers exist during a flush, and the other tables need
        // buffers too.
        (self.memory() / 4).min(LOG_BUFFER_BYTES_MAX)
    }

    /// Size of a blob file. It is small relative to the write buffer, and a flush sorts by replica. So most files hold
    /// entries of a single replica, and are deleted whole when those are purged.
    fn blob_file_bytes(&self) -> u64 {
        self.log_buffer_bytes() as u64 / 32
    }

    /// Size at which a journal file is sealed: 32 MiB by default.
    pub(super) fn journal_file_bytes(&self) -> u64 {
        self.log_buffer_bytes() as u64 / 2
    }

    /// Maximum bytes that a sweep rewrites in the journal, and in each table: 256 MiB by default. The limit keeps a
    /// sweep's cost independent of the node's size. Rewriting only a part of a larger node would promise nothing.
    pub(super) fn sweep_bytes(&self) -> u64 {
        4 * self.log_buffer_bytes() as u64
    }

    fn small_buffer_bytes(&self) -> usize {
        self.log_buffer_bytes() / 16
    }
}

impl Default for RocksOptions {
    fn default() -> Self {
        RocksOptions {
            memory_bytes: 256 << 20,
            reader_threads: 4,
            open_files: OPEN_FILES_MAX,
            reclaim_delay: Duration::from_secs(10),
            sweep_interval: Duration::from_secs(3_600),
            journal: true,
        }
    }
}

/// Maximum size of the log table's write buffer. Larger buffers bring no measurable gain.
const LOG_BUFFER_BYTES_MAX: usize = 64 << 20;
/// Minimum size of a value that goes to a blob file. For smaller values a blob costs more than it saves.
const BLOB_BYTES_MIN: u64 = 512;
/// Size of the log table's SST files: keys and blob references of a few thousand entries. One file is the smallest unit
/// of blob garbage collection.
const LOG_KEY_FILE_BYTES: u64 = 256 << 10;
/// Maximum total size of the WAL. Without it, rarely written tables would pin old WAL files indefinitely. It also
/// limits how much an open replays.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// Default limit on open files. Blob files are small and numerous, and those that aren't read needn't stay open.
const OPEN_FILES_MAX: u32 = 4096;

/// The number of range deletions in a write buffer that starts a flush. After each new range deletion, the next read
/// sorts all of them again.
const BUFFERED_RANGE_DELETIONS_MAX: u32 = 4096;

/// Size at which RocksDB rotates its info log (`db/LOG`), which would otherwise grow without limit. The last four files
/// are kept.
const ENGINE_LOG_BYTES: usize = 8 << 20;

/// The rate at which a burst of flushes and compactions begins to write. A lower rate leaves more of the disk to
/// commits. But commits stop if a write buffer fills before the previous one is flushed, and the rate rises only by 5 %
/// in each second in which the work has to wait. At this rate, the flush of [`LOG_BUFFER_BYTES_MAX`] takes 1.3 s, which
/// a leader's lease of 2 s outlasts.
const BACKGROUND_BYTES_PER_SECOND_MIN: i64 = 48 << 20;
/// The highest rate of flushes and compactions. RocksDB's limiter takes this rate, and begins at a twentieth of it.
const BACKGROUND_BYTES_PER_SECOND_MAX: i64 = 20 * BACKGROUND_BYTES_PER_SECOND_MIN;
/// The period in microseconds for which the rate limiter grants bytes at once. With a shorter period, the work would
/// mostly wait for syncs, and the rate would never rise.
const BACKGROUND_REFILL_MICROS: i64 = 10_000;
/// The rate limiter prefers flushes, but lets a compaction go first once in this many turns.
const BACKGROUND_FAIRNESS: i32 = 10;

pub(super) fn database_options(settings: &RocksOptions, cache: &Cache, direct_io: bool) -> Options {
    // This sets RocksDB's default rate for slowed writes, which it would otherwise take from the rate limiter. The
    // bindings have no setter for it.
    let mut options = Options::default().get_options_from_string("delayed_write_rate=16777216").unwrap_or_default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    // Recovery from the journal needs all tables at the same commit.
    options.set_atomic_flush(true);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_track_and_verify_wals_in_manifest(true);
    // Recycling WAL files brings no measurable gain, and would mix old and new records in one file.
    options.set_recycle_log_file_num(0);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    // Write buffers are charged to the block cache, so both share one budget. This budget never stalls a commit; the
    // limit on the number of buffers does.
    let buffers = settings.memory() / 2;
    let manager = WriteBufferManager::new_write_buffer_manager_with_cache(buffers, false, cache.clone());
    options.set_write_buffer_manager(&manager);
    options.set_max_open_files(i32::try_from(settings.open_files).unwrap_or(i32::MAX));
    // Flushes use direct I/O, because flushed data is recent and already in the tail caches. Another copy in the page
    // cache costs a third of the CPU time of publishing, and evicts pages that readers need
    // (docs/design/storage.md).
    options.set_use_direct_io_for_flush_and_compaction(direct_io);
    options.set_max_background_jobs(2);
    options.set_auto_tuned_ratelimiter(BACKGROUND_BYTES_PER_SECOND_MAX, BACKGROUND_REFILL_MICROS, BACKGROUND_FAIRNESS);
    options.set_max_log_file_size(ENGINE_LOG_BYTES);
    options.set_keep_log_file_num(4);
    options.set_stats_dump_period_sec(0);
    options
}

/// Options for opening a directory read-only, beside the node that writes it.
pub(super) fn read_only_options() -> Options {
    let mut options = Options::default();
    // Must match the node's setting. Otherwise RocksDB tries to modify the read-only database and crashes.
    options.set_track_and_verify_wals_in_manifest(true);
    options
}

pub(super) fn column_families(
    settings: &RocksOptions,
    cache: &Cache,
) -> Result<Vec<ColumnFamilyDescriptor>, rocksdb::Error> {
    let family = |table: Table| {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(cache);
        // Counts index and filter blocks against the memory budget too.
        blocks.set_cache_index_and_filter_blocks(true);
        blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
        if table == Table::State {
            // A Bloom filter pays off here, because nearly all deduplication lookups are for ids that don't exist.
            blocks.set_bloom_filter(10.0, false);
        }
        let mut family = options_without_setters(table)?;
        family.set_block_based_table_factory(&blocks);
        match table {
            Table::Log => log_family(&mut family, settings),
            Table::Node | Table::Raft => small_family(&mut family, settings, DBCompressionType::None),
            Table::Index => small_family(&mut family, settings, DBCompressionType::Lz4),
            Table::State => state_family(&mut family, settings),
        }
        Ok(ColumnFamilyDescriptor::new(table.name(), family))
    };
    Table::ALL.into_iter().map(family).collect()
}

/// Returns the options for which the bindings have no setter.
fn options_without_setters(table: Table) -> Result<Options, rocksdb::Error> {
    let mut text = format!("memtable_max_range_deletions={BUFFERED_RANGE_DELETIONS_MAX}");
    text.push_str(match table {
        // Each replica writes its keys nearly in order. An insert hint per replica id saves a search.
        Table::Log | Table::Raft => ";memtable_insert_with_hint_prefix_extractor=fixed:8",
        // Deduplication ids come in sorted runs, so each replica gets a hint per kind of row. The write buffer's Bloom
        // filter saves the search for an id that doesn't exist.
        Table::State => {
            ";memtable_insert_with_hint_prefix_extractor=fixed:9\
             ;memtable_whole_key_filtering=true;memtable_prefix_bloom_size_ratio=0.02"
        }
        Table::Node | Table::Index => "",
    });
    Options::default().get_options_from_string(text)
}

/// Entries that don't stay in the journal go to blob files, which compaction does not rewrite.
/// They are not compressed here because batches come compressed.
fn log_family(family: &mut Options, settings: &RocksOptions) {
    family.set_write_buffer_size(settings.log_buffer_bytes());
    family.set_compression_type(DBCompressionType::None);
    family.set_target_file_size_base(LOG_KEY_FILE_BYTES);
    family.set_max_compaction_bytes(LOG_KEY_FILE_BYTES);
    family.set_enable_blob_files(true);
    family.set_min_blob_size(BLOB_BYTES_MIN);
    family.set_blob_file_size(settings.blob_file_bytes());
    family.set_blob_compression_type(DBCompressionType::None);
    // `reclaim` enables this temporarily when there is too much garbage.
    family.set_enable_blob_gc(false);
}

/// Tunes the state table. Ids and streams have random keys, so every compaction of new files rewrites all of level 1.
/// That level is therefore kept near the size of the new files.
fn state_family(family: &mut Options, settings: &RocksOptions) {
    let buffer = settings.log_buffer_bytes() / 4;
    family.set_write_buffer_size(buffer);
    family.set_target_file_size_base(buffer as u64);
    family.set_max_bytes_for_level_base(4 * buffer as u64);
    family.set_compression_type(DBCompressionType::Lz4);
}

fn small_family(family: &mut Options, settings: &RocksOptions, compression: DBCompressionType) {
    family.set_write_buffer_size(settings.small_buffer_bytes());
    family.set_compression_type(compression);
}
