use bytes::{Buf, Bytes};

use super::messages::fetch_response::{FetchableTopicResponse, LeaderIdAndEpoch, PartitionData};
use super::messages::metadata_request::MetadataRequestTopic;
use super::messages::{
    ApiVersionsRequest, ApiVersionsResponse, DeleteGroupsRequest, FetchRequest, FetchResponse, MetadataRequest,
};
use super::{
    Api, DecodeError, ELEMENTS_MAX, ErrorCode, Frame, Records, RequestHeader, decode_request, decode_response,
    encode_request, encode_response, reencode,
};

fn without_length(frame: Frame) -> Bytes {
    let mut bytes = frame.into_bytes();
    assert_eq!(bytes.get_u32() as usize, bytes.len());
    bytes
}

fn body_of(frame: Frame) -> Bytes {
    RequestHeader::decode(without_length(frame)).expect("the header decodes").1
}

#[test]
fn requests_have_the_layout_of_the_protocol_guide() {
    let topics = Some(vec![MetadataRequestTopic { name: Some("ab".to_owned()), ..Default::default() }]);
    let request = MetadataRequest { topics, ..Default::default() };
    let encoded = |version| without_length(encode_request(version, 7, "c", &request));
    assert_eq!(encoded(4), b"\0\x03\0\x04\0\0\0\x07\0\x01c\0\0\0\x01\0\x02ab\x01"[..]);
    // The flexible version has compact lengths, and a count of tagged fields after the header and each struct.
    assert_eq!(encoded(9), b"\0\x03\0\x09\0\0\0\x07\0\x01c\0\x02\x03ab\0\x01\0\0\0"[..]);
}

#[test]
fn a_null_array_is_decoded_only_in_versions_in_which_the_field_is_nullable() {
    let all_topics = MetadataRequest { topics: None, ..Default::default() };
    let null = body_of(encode_request(1, 0, "", &all_topics));
    assert_eq!(decode_request::<MetadataRequest>(1, null.clone()), Ok(all_topics.clone()));
    assert_eq!(decode_request::<MetadataRequest>(0, null), Err(DecodeError::Null));
    assert_eq!(body_of(encode_request(0, 0, "", &all_topics)), [0; 4][..]);
}

#[test]
fn the_response_to_api_versions_never_has_a_flexible_header() {
    let response = ApiVersionsResponse { error_code: ErrorCode::UNSUPPORTED_VERSION, ..Default::default() };
    let encoded = without_length(encode_response::<ApiVersionsRequest>(3, 1, &response));
    assert_eq!(encoded, b"\0\0\0\x01\0\x23\x01\0\0\0\0\0"[..]);
}

#[test]
fn a_fetch_response_round_trips_with_tagged_fields_and_without_copying_large_batches() {
    let batch = Bytes::from(vec![7; 100_000]);
    let partition = PartitionData {
        current_leader: LeaderIdAndEpoch { leader_id: 2, leader_epoch: 9 },
        records: Some(Records::from(batch.clone())),
        ..Default::default()
    };
    let topic = FetchableTopicResponse { partitions: vec![partition.clone(), partition], ..Default::default() };
    let response = FetchResponse { responses: vec![topic], ..Default::default() };
    let mut frame = encode_response::<FetchRequest>(16, 5, &response);
    assert_eq!(decode_response::<FetchRequest>(16, without_length(frame.clone())), Ok((5, response)));
    frame.advance(frame.chunk().len());
    assert_eq!(frame.chunk().as_ptr(), batch.as_ptr());
}

#[test]
fn an_array_length_beyond_the_remaining_bytes_or_the_element_limit_is_refused() {
    let decoded = decode_request::<DeleteGroupsRequest>(0, Bytes::from_static(b"\x7f\xff\xff\xff\0\0"));
    assert_eq!(decoded, Err(DecodeError::Truncated { need: (1 << 31) - 1, left: 2 }));
    for (count, is_accepted) in [(ELEMENTS_MAX, true), (ELEMENTS_MAX + 1, false)] {
        let request = DeleteGroupsRequest { groups_names: vec![String::new(); count] };
        let decoded = decode_request::<DeleteGroupsRequest>(2, body_of(encode_request(2, 0, "", &request)));
        assert_eq!(decoded.err(), (!is_accepted).then_some(DecodeError::TooManyElements));
    }
}

#[test]
fn a_string_that_is_too_long_is_cut_between_characters() {
    let request = DeleteGroupsRequest { groups_names: vec!["é".repeat(20_000)] };
    for version in [0, 2] {
        let decoded = decode_request::<DeleteGroupsRequest>(version, body_of(encode_request(version, 0, "", &request)));
        assert_eq!(decoded.map(|it| it.groups_names), Ok(vec!["é".repeat(16_383)]));
    }
}

/// The fuzz target `request_decode` checks the same property, with coverage guidance.
#[test]
fn a_random_request_is_refused_or_stays_the_same_when_reencoded_twice() {
    let mut random = fastrand::Rng::with_seed(58);
    for &api in Api::ALL {
        for version in api.versions() {
            let header = RequestHeader { api_key: api.key(), version, correlation_id: 0, client_id: String::new() };
            // Most random bytes are small, because they then read as lengths of short strings and arrays, and many
            // bodies are valid.
            let likely = u8::from(api.is_flexible(version));
            let mut accepted = 0;
            for _ in 0..1000 {
                let noise = random.u8(1..12);
                let mut byte = || match random.u8(0..32) {
                    0 => random.u8(..),
                    draw if draw < noise => random.u8(0..3),
                    _ => random.u8(0..=likely),
                };
                let body: Bytes = (0..256).map(|_| byte()).collect();
                let Ok(first) = reencode(api, &header, body).map(body_of) else { continue };
                assert_eq!(reencode(api, &header, first.clone()).map(body_of), Ok(first), "{api:?} {version}");
                accepted += 1;
            }
            assert!(accepted > 0, "{api:?} {version}: no body was valid, so nothing was checked");
        }
    }
}
