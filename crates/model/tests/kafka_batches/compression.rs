//! The variants of each codec that clients write, and the limits of decompression.

use std::io::Write;

use lz4::liblz4::BlockChecksum;
use lz4::{BlockMode, BlockSize, ContentChecksum, EncoderBuilder};
use quorate_model::batch::kafka::{Compression, KafkaBatch, KafkaRecord, ProduceRules, Refused, accept};

use super::{HERE, fetched, forged, refusal, stored};

/// A batch with this codec number, whose records were compressed by `compress`.
fn compressed(plain: &KafkaBatch, codec: u8, compress: impl FnOnce(&[u8]) -> Vec<u8>) -> Vec<u8> {
    forged(&plain.encode(), |bytes| {
        let records = compress(&bytes.split_off(61));
        bytes[22] = codec;
        bytes.extend(records);
    })
}

fn lz4_frame(builder: &EncoderBuilder, records: &[u8]) -> Vec<u8> {
    let mut encoder = builder.build(Vec::new()).unwrap();
    encoder.write_all(records).unwrap();
    encoder.finish().0
}

/// More than two LZ4 blocks of 64 KiB. The first doesn't compress, and is stored as it is.
fn several_blocks() -> KafkaBatch {
    let noise = (0..70_000u64).map(|number| xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()) as u8);
    KafkaBatch::of([KafkaRecord::of(noise.collect::<Vec<_>>()), KafkaRecord::of("text ".repeat(20_000))])
}

#[test]
fn lz4_frames_are_read_with_every_option_and_their_checksums_are_verified() {
    let plain = several_blocks();
    let size = plain.encode().len() as u64 - 61;
    for (options, block_size) in (0..8).zip([BlockSize::Max64KB, BlockSize::Max4MB, BlockSize::Max256KB].iter().cycle())
    {
        let mut builder = EncoderBuilder::new();
        builder.block_mode(BlockMode::Independent).block_size(block_size.clone());
        builder.checksum(if options & 1 == 0 { ContentChecksum::NoChecksum } else { ContentChecksum::ChecksumEnabled });
        let of_blocks = [BlockChecksum::NoBlockChecksum, BlockChecksum::BlockChecksumEnabled];
        builder.block_checksum(of_blocks[options >> 1 & 1].clone()).content_size(if options & 4 == 0 {
            0
        } else {
            size
        });
        let bytes = compressed(&plain, 3, |records| lz4_frame(&builder, records));
        let batch = accept(&bytes, HERE, &ProduceRules::default()).unwrap().batch;
        assert!(fetched(&batch, 0).records == plain.records, "options {options}");
        if options & 3 != 0 {
            let refused = refusal(&forged(&bytes, |bytes| bytes[2_000] ^= 1));
            assert!(refused.to_string().ends_with("a checksum is wrong"), "{refused}");
        }
    }
    let linked =
        compressed(&plain, 3, |records| lz4_frame(EncoderBuilder::new().block_mode(BlockMode::Linked), records));
    assert!(refusal(&linked).to_string().contains("independent blocks"));
}

#[test]
fn zstd_frames_need_not_declare_their_size() {
    let plain = several_blocks();
    let bytes = compressed(&plain, 4, |records| zstd::stream::encode_all(records, 3).unwrap());
    let batch = accept(&bytes, HERE, &ProduceRules::default()).unwrap().batch;
    assert!(batch.records().unwrap()[1].data == plain.records[1].value.clone().unwrap());
}

#[test]
fn decompression_stops_at_the_limit_in_every_codec() {
    let of = |mib: usize| KafkaBatch::of(vec![KafkaRecord::of(vec![0; 1 << 20]); mib]);
    for compression in Compression::ALL {
        let large = stored(&KafkaBatch { compression, ..of(2) });
        assert_eq!(large.records().unwrap().iter().map(|it| it.data.len()).sum::<usize>(), 2 << 20);
        let refused = refusal(&KafkaBatch { compression, ..of(17) }.encode());
        assert_eq!(refused, Refused::TooLarge { limit: (17 << 20) - 117 }, "{compression:?}");
    }
    let claims_4_gib = compressed(&of(1), 2, |_| vec![0xff, 0xff, 0xff, 0xff, 0x0f, 0]);
    assert!(matches!(refusal(&claims_4_gib), Refused::TooLarge { .. }));
}

#[test]
fn bytes_after_the_compressed_records_are_refused() {
    for compression in &Compression::ALL[1..] {
        let whole = KafkaBatch { compression: *compression, ..super::sample() }.encode();
        for change in [(|bytes| bytes.extend([1; 9])) as fn(&mut Vec<u8>), |bytes| bytes.truncate(bytes.len() - 1)] {
            let refused = refusal(&forged(&whole, change));
            assert!(matches!(refused, Refused::Decompress { .. }), "{compression:?}: {refused}");
        }
    }
}
