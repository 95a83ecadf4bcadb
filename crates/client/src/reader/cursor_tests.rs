#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use super::{Cursor, Gap, Phase, Start};
use quorate_proto::v1::position::{Earliest, Latest, Position};
use quorate_types::Record;

/// Records whose publish time in ms is ten times their offset.
fn records(offsets: std::ops::Range<u64>) -> Vec<Record> {
    offsets.map(|offset| Record { timestamp_ms: offset * 10, ..Record::default() }).collect()
}

fn accept(cursor: &mut Cursor, batch: std::ops::Range<u64>) -> Result<Vec<u64>, Gap> {
    let due = cursor.accept(batch.start, records(batch))?;
    assert!(due.iter().all(|(offset, record)| record.timestamp_ms == offset * 10));
    Ok(due.into_iter().map(|(offset, _)| offset).collect())
}

fn position(cursor: &Cursor) -> Position {
    cursor.position().position.unwrap()
}

#[test]
fn repeated_and_overlapping_batches_yield_only_new_records() {
    let mut cursor = Cursor::new(Start::Earliest, false);
    assert_eq!(accept(&mut cursor, 3..6), Ok(vec![3, 4, 5]));
    assert_eq!(accept(&mut cursor, 3..6), Ok(vec![]));
    assert_eq!(accept(&mut cursor, 4..8), Ok(vec![6, 7]));
    assert_eq!(position(&cursor), Position::Offset(8));
}

#[test]
fn a_gap_is_an_error_and_does_not_move_the_cursor() {
    let mut cursor = Cursor::new(Start::Offset(5), false);
    assert_eq!(accept(&mut cursor, 7..9), Err(Gap { expected: 5, got: 7 }));
    assert_eq!(accept(&mut cursor, 4..9), Ok(vec![5, 6, 7, 8]));
}

#[test]
fn starting_at_a_time_skips_earlier_records_of_the_first_batch() {
    let mut cursor = Cursor::new(Start::Time(45), false);
    assert_eq!(accept(&mut cursor, 0..3), Ok(vec![]));
    assert_eq!(accept(&mut cursor, 3..7), Ok(vec![5, 6]));
    assert_eq!(position(&cursor), Position::Offset(7));
}

#[test]
fn a_filtered_read_does_not_request_scanned_offsets_again() {
    let mut cursor = Cursor::new(Start::Time(45), true);
    cursor.ended(20);
    // The broker has resolved the start; gaps are records that didn't match.
    assert_eq!(cursor.looked_through(8), 0..8);
    assert_eq!(position(&cursor), Position::Offset(8));
    // A new leader scans some of the same offsets again.
    assert_eq!(cursor.looked_through(8), 0..0);
    assert_eq!(cursor.looked_through(12), 8..12);
    assert_eq!(cursor.phase(), Phase::Reading);
    // More records were published after the end offset was fetched.
    assert_eq!(cursor.looked_through(25), 12..20);
    assert_eq!(cursor.phase(), Phase::Done);
}

#[test]
fn the_end_offset_is_fetched_first_and_stays_fixed() {
    let mut cursor = Cursor::new(Start::Earliest, true);
    assert_eq!((cursor.phase(), position(&cursor)), (Phase::Surveying, Position::Latest(Latest {})));
    assert!(cursor.ended(5));
    assert_eq!((cursor.phase(), position(&cursor)), (Phase::Reading, Position::Earliest(Earliest {})));
    assert_eq!(accept(&mut cursor, 0..3), Ok(vec![0, 1, 2]));
    // A leader was lost, and more was published meanwhile.
    assert_eq!(accept(&mut cursor, 0..3), Ok(vec![]));
    assert_eq!(accept(&mut cursor, 3..9), Ok(vec![3, 4]));
    assert_eq!(cursor.phase(), Phase::Done);
}

#[test]
fn an_end_offset_lower_than_an_earlier_one_is_rejected() {
    let mut cursor = Cursor::new(Start::Earliest, true);
    cursor.ended(5);
    assert!(!cursor.ended(3));
    assert_eq!(cursor.phase(), Phase::Reading);
    // Retention has removed all records, so the broker sends only the unchanged end offset.
    assert!(cursor.ended(5));
    assert_eq!(cursor.phase(), Phase::Done);
}

#[test]
fn reading_an_empty_partition_finishes_at_once() {
    let mut cursor = Cursor::new(Start::Earliest, true);
    cursor.ended(0);
    assert_eq!(cursor.phase(), Phase::Done);
}

#[test]
fn latest_starts_at_the_end_offset_of_the_first_response() {
    let mut cursor = Cursor::new(Start::Latest, false);
    cursor.ended(5);
    assert_eq!((cursor.phase(), position(&cursor)), (Phase::Reading, Position::Offset(5)));
    let mut cursor = Cursor::new(Start::Latest, true);
    cursor.ended(5);
    assert_eq!(cursor.phase(), Phase::Done);
}

#[test]
fn reading_the_last_n_records_starts_no_earlier_than_the_log_start() {
    let mut cursor = Cursor::new(Start::Last(3), true);
    cursor.ended(10);
    cursor.located(8);
    assert_eq!(position(&cursor), Position::Offset(7));
    // The log starts at 8.
    assert!(cursor.out_of_range());
    assert_eq!(position(&cursor), Position::Earliest(Earliest {}));
    assert_eq!(accept(&mut cursor, 8..10), Ok(vec![8, 9]));
    assert_eq!(cursor.phase(), Phase::Done);
    assert!(!Cursor::new(Start::Offset(7), true).out_of_range());
}

#[test]
fn reading_the_last_n_records_skips_earlier_records_of_the_same_batch() {
    let mut cursor = Cursor::new(Start::Last(2), true);
    cursor.ended(10);
    cursor.located(8);
    assert_eq!(accept(&mut cursor, 0..10), Ok(vec![8, 9]));
}

#[test]
fn reading_the_last_n_records_counts_neither_deleted_records_nor_those_published_later() {
    let located = |start| {
        let mut cursor = Cursor::new(Start::Last(2), true);
        cursor.ended(100);
        assert_eq!((cursor.phase(), position(&cursor)), (Phase::Locating, Position::Last(2)));
        cursor.located(start);
        cursor
    };
    let mut cursor = located(1);
    assert_eq!(position(&cursor), Position::Offset(1));
    assert_eq!(accept(&mut cursor, 0..2), Ok(vec![1]));
    assert_eq!(cursor.skip_deleted(2..99), Ok(()));
    assert_eq!(accept(&mut cursor, 99..100), Ok(vec![99]));
    assert_eq!(cursor.phase(), Phase::Done);
    // Five records were published after the end offset was fetched.
    assert_eq!(position(&located(103)), Position::Offset(98));
}
