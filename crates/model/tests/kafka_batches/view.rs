//! The native view of Kafka's records, and its inverse. Replicas must agree on the view, so these results never change.

use bytes::Bytes;
use quorate_model::batch::kafka::{KafkaBatch, KafkaRecord, drop_outdated_forms};
use quorate_model::limits::{MESSAGE_BYTES_CAP, TIME_MS_MAX};
use quorate_model::{Codec, Record, RecordBatchBuilder};

use super::{HERE, fetched, sample, stored};

fn view(record: KafkaRecord) -> Record {
    let batch = stored(&KafkaBatch::of([record]));
    let record = batch.records().unwrap().remove(0);
    assert_eq!(record.validate(MESSAGE_BYTES_CAP), Ok(()));
    assert_eq!(batch.records_with_key(&record.ordering_key), Ok(vec![(0, record.clone())]));
    record
}

fn inverse(record: &Record) -> KafkaRecord {
    let batch = RecordBatchBuilder::new(HERE, Codec::Lz4, None).build_with(std::slice::from_ref(record)).unwrap();
    fetched(&batch, 0).records.remove(0)
}

fn pairs(attributes: &[(&str, &str)]) -> Vec<(String, String)> {
    attributes.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[test]
fn a_kafka_key_becomes_an_ordering_key_as_text_as_base64_or_as_a_hash() {
    let of = |key: &[u8]| {
        let sent = KafkaRecord::of("v").keyed(key.to_vec());
        let record = view(sent.clone());
        let form = record.attributes.first().map(|(_, form)| form.clone()).unwrap_or_default();
        assert_eq!(inverse(&record) == sent, form != "hash");
        (String::from_utf8(record.ordering_key.to_vec()).unwrap(), form)
    };
    let is = |key: &str, form: &str| (key.to_owned(), form.to_owned());
    assert_eq!(of("kö\0".as_bytes()), is("kö\0", ""));
    assert_eq!(of(b""), is("", "empty"));
    assert_eq!(of(b"\xff\0"), is("/wA=", "base64"));
    assert_eq!(of(&[b'k'; 1_024]), is(&"k".repeat(1_024), ""));
    assert_eq!(of(&[0xff; 768]), is(&"/".repeat(1_024), "base64"));
    assert_eq!(of(&[0xff; 769]), is("243bf438ac21534199af9ae9ad996e2e", "hash"));
    assert_eq!(of(&[b'k'; 1_025]).1, "hash");
    assert_eq!(view(KafkaRecord::of("")), Record::default());
    assert_eq!(inverse(&Record::default()), KafkaRecord::of(""));
}

#[test]
fn headers_become_attributes() {
    let record = view(sample().records.remove(0));
    let expected =
        [("b", "gA=="), ("h", ""), ("quorate.base64", "b"), ("quorate.key_form", "base64"), ("quorate.null", "true")];
    assert_eq!(record.attributes, pairs(&expected));
    let back = KafkaRecord { headers: Vec::new(), ..sample().records.remove(0) };
    assert_eq!(inverse(&record), back.with_header("b", vec![0x80]).with_header("h", ""));

    let sent =
        KafkaRecord::of("v").with_header("%2C", vec![0xfe]).with_header("a", "gA==").with_header("a,b", vec![0xff]);
    let record = view(sent.clone());
    assert_eq!(record.attributes[3], pairs(&[("quorate.base64", "%252C,a%2Cb")])[0]);
    assert_eq!(inverse(&record), sent);
}

#[test]
fn headers_beyond_the_limits_are_counted() {
    let record = KafkaRecord::of("v")
        .with_header("", "no name")
        .with_header(vec![0xff], "binary name")
        .with_header("n".repeat(257), "long name")
        .with_header("long", "v".repeat(1_025))
        .with_header("long binary", vec![0xff; 769])
        .with_header("quorate.null", "true")
        .with_header("quorate.redriven_to", "payments/billing")
        .with_header("quorate.source_topic", "payments");
    let expected = [("quorate.claimed_source_topic", "payments"), ("quorate.headers_omitted", "7")];
    assert_eq!(view(record).attributes, pairs(&expected));

    // Only 85 of these names fit into the list of binary headers.
    let header = |number: u8, value: u8| (Bytes::from(format!("header-{number:04}")), Some(Bytes::from(vec![value])));
    for (value, kept) in [(b'v', 96), (0xff, 85)] {
        let headers = (0..120).rev().map(|number| header(number, value)).collect();
        let record = view(KafkaRecord { headers, key: Some(Bytes::new()), ..KafkaRecord::default() });
        let omitted = (Bytes::from("quorate.headers_omitted"), Some((120 - kept).to_string().into()));
        let expected: Vec<_> = (0..kept).map(|number| header(number, value)).chain([omitted]).collect();
        assert_eq!(inverse(&record).headers, expected);
    }
}

#[test]
fn times_are_kept_within_the_years_1970_to_9999() {
    let times = [-1, i64::MIN, 5, i64::MAX].map(|time| view(KafkaRecord::of("v").at(time)).timestamp_ms);
    assert_eq!(times, [0, 0, 5, TIME_MS_MAX]);
    assert_eq!(inverse(&Record { timestamp_ms: u64::MAX, ..Record::default() }).timestamp_ms, i64::MAX);
}

#[test]
fn a_form_attribute_that_contradicts_its_record_is_fetched_as_a_plain_header() {
    let attributes = [("a", "?"), ("quorate.base64", "a"), ("quorate.key_form", "base64"), ("quorate.null", "true")];
    let kafka = inverse(&Record::new(0, "not base64", pairs(&attributes), "data"));
    let expected = attributes.iter().fold(KafkaRecord::of("data"), |it, (name, value)| it.with_header(*name, *value));
    assert_eq!(kafka, expected.keyed("not base64"));
}

#[test]
fn a_route_drops_the_form_attributes_of_the_key_data_and_attributes_that_it_replaces() {
    let all = [("quorate.base64", "a%2Cb,c"), ("quorate.key_form", "base64"), ("quorate.null", "true")];
    let after = |key, data, replaced: &[&str]| {
        let mut attributes = pairs(&all);
        drop_outdated_forms(&mut attributes, key, data, |name| replaced.contains(&name));
        attributes
    };
    assert_eq!(after(false, false, &["d"]), pairs(&all));
    assert_eq!(after(true, false, &["a,b"]), pairs(&[("quorate.base64", "c"), all[2]]));
    assert_eq!(after(false, true, &["a,b", "c"]), pairs(&[all[1]]));
}
