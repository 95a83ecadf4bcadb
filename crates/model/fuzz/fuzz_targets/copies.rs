//! The decoders of what backups, mirrors and the tier hold: they never panic, and a block that passes the checks of an
//! import can be read.
//!
//! `cargo +nightly fuzz run copies` in `crates/model`.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use quorate_model::meta::{cleanup, decode_owners, numbered};
use quorate_model::partition::block::{Block, BlockBuilder, BlockSummary, CopiedBatch};
use quorate_model::partition::tier::manifest::{Manifest, ObjectIndex, ObjectName};
use quorate_model::{Codec, Offset, PartitionId, Record, RecordBatchBuilder, TopicId, batch};

const HERE: PartitionId = PartitionId::new(TopicId::new(1), 0);

fn import(bytes: &[u8]) {
    let Ok(Ok(block)) = Block::decode(bytes).map(|block| block.checked(HERE)) else { return };
    let batches = block.batches().expect("a checked block can be read");
    let counts = batches.iter().map(|copy| copy.batch.records().expect("its batches can be read").len() as u64);
    assert_eq!(counts.sum::<u64>(), block.summary.count());
}

/// A valid block with some bytes replaced, because a fuzzer rarely guesses compressed content.
fn changed_block(changes: &[u8]) -> Vec<u8> {
    let mut block = BlockBuilder::new(Offset::new(5));
    for base_offset in [7, 300].map(Offset::new) {
        let mut batch = RecordBatchBuilder::new(HERE, Codec::None, None);
        batch.push(Record::new(1, "key".to_owned(), [], "data")).expect("a valid record");
        let batch = batch.build().expect("a valid batch");
        block.push(&CopiedBatch { base_offset, appended_ms: 1, released_ms: 0, batch });
    }
    let mut bytes = block.finish(Offset::new(400)).encode().to_vec();
    let length = bytes.len();
    for change in changes.chunks_exact(2) {
        bytes[usize::from(change[0]) % length] = change[1];
    }
    bytes
}

fuzz_target!(|input: &[u8]| {
    import(input);
    import(&changed_block(input));
    if let Ok(manifest) = Manifest::decode(input) {
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    }
    let _ = (ObjectIndex::decode(input), BlockSummary::decode_row(input));
    let _ = (cleanup::import(input), numbered::import(input), decode_owners(input));
    let _ = batch::decode_alone(&Bytes::copy_from_slice(input));
    let _ = ObjectName::version_in(&String::from_utf8_lossy(input));
});
