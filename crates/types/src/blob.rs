//! Blobs: payloads that are kept outside the log. A message names its blob in three attributes.

use std::fmt;

use crate::ids::{ClusterId, TopicId};
use crate::record::Record;
use crate::text;

/// The attribute with the [`BlobId`].
pub const ID_ATTRIBUTE: &str = "quorate.blob.id";
/// The attribute with the blob's SHA-256, in lowercase hexadecimal digits.
pub const SHA256_ATTRIBUTE: &str = "quorate.blob.sha256";
/// The attribute with the blob's size in bytes.
pub const SIZE_ATTRIBUTE: &str = "quorate.blob.size";

/// The most bytes of a blob in one request or response.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The size of the chunks that nodes and clients send.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The size of the parts in which a blob is stored. Only the last part may be smaller.
pub const PART_BYTES: usize = 4 << 20;

/// Identifies one stored blob. The token is random, so only a reader of the message can name the blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlobId {
    /// The cluster to which the blob was uploaded. Its copies in other clusters have the same id.
    pub cluster: ClusterId,
    /// The topic to which the blob was uploaded.
    pub topic: TopicId,
    /// A random number that is never reused.
    pub token: u128,
}

impl BlobId {
    /// Parses an id. Accepts only the form that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (cluster, rest) = text.split_once('-')?;
        let (topic, token) = rest.split_once('-')?;
        let id = Self {
            cluster: ClusterId::new(cluster.parse().ok()?),
            topic: TopicId::new(topic.parse().ok()?),
            token: u128::from_str_radix(token, 16).ok()?,
        };
        (id.to_string() == text).then_some(id)
    }

    /// The blob that a message names, if it names one.
    pub fn of(record: &Record) -> Option<Self> {
        Self::parse(attribute(&record.attributes, ID_ATTRIBUTE)?)
    }
}

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:032x}", self.cluster, self.topic, self.token)
    }
}

/// The three attributes by which a message names its blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobReference {
    /// The stored blob.
    pub id: BlobId,
    /// The SHA-256 of the content, in lowercase hexadecimal digits.
    pub sha256: String,
    /// The size in bytes.
    pub size: u64,
}

impl BlobReference {
    /// Reads the attributes. `None` if one is missing or malformed.
    pub fn of(attributes: &[(String, String)]) -> Option<Self> {
        Some(Self {
            id: BlobId::parse(attribute(attributes, ID_ATTRIBUTE)?)?,
            sha256: attribute(attributes, SHA256_ATTRIBUTE).filter(|text| is_sha256(text))?.to_owned(),
            size: attribute(attributes, SIZE_ATTRIBUTE)?.parse().ok()?,
        })
    }

    /// Sets the attributes of a message, and replaces those that name another blob.
    pub fn attach_to(&self, record: &mut Record) {
        let own = [
            (ID_ATTRIBUTE, self.id.to_string()),
            (SHA256_ATTRIBUTE, self.sha256.clone()),
            (SIZE_ATTRIBUTE, self.size.to_string()),
        ];
        record.attributes.retain(|(name, _)| own.iter().all(|(own, _)| own != name));
        record.attributes.extend(own.map(|(name, value)| (name.to_owned(), value)));
        record.attributes.sort();
    }
}

/// Whether a text has the form of [`SHA256_ATTRIBUTE`].
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Formats a hash for [`SHA256_ATTRIBUTE`].
pub fn sha256_text(hash: &[u8]) -> String {
    text::hex(hash)
}

fn attribute<'a>(attributes: &'a [(String, String)], name: &str) -> Option<&'a str> {
    attributes.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_reference_has_stable_attributes_and_replaces_those_of_another_blob() {
        let id = BlobId { cluster: ClusterId::new(7), topic: TopicId::new(9), token: 255 };
        let reference = BlobReference { id, sha256: sha256_text(&[0xab; 32]), size: 5 };
        let mut record = Record::new(0, "", [(SIZE_ATTRIBUTE.to_owned(), "1".to_owned())], "");
        assert_eq!(BlobReference::of(&record.attributes), None);
        reference.attach_to(&mut record);
        let values: Vec<&str> = record.attributes.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(values, ["7-9-000000000000000000000000000000ff", "ab".repeat(32).as_str(), "5"]);
        assert_eq!(BlobReference::of(&record.attributes), Some(reference));
        for malformed in ["", "7-9-ff", "7-9-../x", "+7-9-000000000000000000000000000000ff"] {
            assert_eq!(BlobId::parse(malformed), None, "{malformed}");
        }
    }
}
