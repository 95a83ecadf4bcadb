//! The formats of the cluster map and of the metadata's checkpoint.
//!
//! Both begin with a *head* of their own, which is all that format 4 has. The [`Sections`] follow: each later format
//! appends some. The oldest format that holds the state is written, so that older nodes and commands can read it.

pub mod details;
pub mod difference;
pub(super) mod later_settings;
pub(super) mod parts;
pub(super) mod supplement;

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Owners;
use super::catalog::Catalog;
use super::deduplication::DeduplicationWindows;
use super::details::Details;
use super::formats::parts::Parts;
use super::import::Imports;
use super::subscriptions::route::Routes;
use crate::access::{Access, Passwords, QuotaScope};
use crate::codec::{self, CodecError};
use crate::ids::ClusterId;
use crate::level::{
    CATALOG_LEVEL, CLUSTER_ID_LEVEL, FIRST_LEVEL, Format, IMPORT_LEVEL, OWNERS_LEVEL, PARTS_LEVEL, PASSWORDS_LEVEL,
    SETTINGS_LEVEL,
};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::partition::Payload;

/// Only the head.
pub(super) const FIRST: Format = Format { version: 4, since: FIRST_LEVEL };
/// Appends the optional cluster id, the access control state, a checkpoint's private state, and the routes.
const WITH_ID: Format = Format { version: 5, since: CLUSTER_ID_LEVEL };
/// Appends the catalog.
const WITH_CATALOG: Format = Format { version: 6, since: CATALOG_LEVEL };
/// Appends the imports.
const WITH_IMPORTS: Format = Format { version: 7, since: IMPORT_LEVEL };
/// Appends the owners of subscriptions, the deduplication windows and the details. Quotas may limit counts, and names
/// may be extended.
const WITH_OWNERS: Format = Format { version: 8, since: OWNERS_LEVEL };
/// Appends the numbered settings of subscriptions.
const WITH_SETTINGS: Format = Format { version: 9, since: SETTINGS_LEVEL };
/// Appends the numbered settings of topics.
const WITH_TOPIC_NUMBERS: Format = Format { version: 10, since: SETTINGS_LEVEL };
/// The bytes of an earlier format, followed by the passwords.
const WITH_PASSWORDS: Format = Format { version: 11, since: PASSWORDS_LEVEL };
/// [`WITH_OWNERS`], followed by the list of [`Parts`]. It replaces formats 9 to 11, and is the last format.
const WITH_PARTS: Format = Format { version: 12, since: PARTS_LEVEL };

/// The state that is encoded after the head. `Private` is the state that only a checkpoint has, and a cluster map
/// lacks: the CA's keys and the audit log.
#[derive(Default)]
pub(super) struct Sections<Private = ()> {
    pub(super) id: Option<ClusterId>,
    pub(super) access: Arc<Access>,
    pub(super) private: Private,
    pub(super) routes: Arc<Routes>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) imports: Arc<Imports>,
    pub(super) owners: Arc<Owners>,
    pub(super) deduplication_windows: Arc<DeduplicationWindows>,
    pub(super) details: Arc<Details>,
    pub(super) parts: Arc<Parts>,
}

/// The properties of a head that decide on the format.
#[derive(Clone, Copy)]
pub(super) struct HeadTraits {
    /// The feature level that every node or command which will read the bytes supports.
    pub(super) level: u32,
    /// Whether a topic has a name that only feature level 3 can decode.
    pub(super) has_extended_names: bool,
}

impl<Private: Default + PartialEq + Serialize + DeserializeOwned> Sections<Private> {
    /// The format that [`Sections::encode`] writes.
    pub(super) fn format(&self, traits: HeadTraits) -> Format {
        let has_passwords = !self.access.passwords.is_empty();
        let has_parts = has_passwords || *self.parts != Parts::default();
        let has_new_parts = !self.parts.unhandled.is_empty()
            || !self.parts.erasure_requests.is_empty()
            || !self.parts.share_groups.is_empty()
            || !self.parts.schedules.is_empty();
        if (traits.level >= PARTS_LEVEL && has_parts) || has_new_parts {
            WITH_PARTS
        } else if has_passwords {
            WITH_PASSWORDS
        } else {
            self.format_without_passwords(traits)
        }
    }

    /// The oldest of the formats 4 to 10 that can hold everything except the passwords.
    fn format_without_passwords(&self, traits: HeadTraits) -> Format {
        let needs_level_3 = !self.owners.is_empty()
            || !self.deduplication_windows.is_empty()
            || !self.details.is_empty()
            || self.access.limits_counts()
            || traits.has_extended_names
            || has_extended_patterns(&self.access);
        let needs_level_2 = self.id.is_some()
            || *self.access != Access::default()
            || self.private != Private::default()
            || !self.routes.is_empty();
        let needed = [
            (WITH_TOPIC_NUMBERS, !self.parts.topic_numbers().is_empty()),
            (WITH_SETTINGS, !self.parts.subscription_settings.is_empty()),
            (WITH_OWNERS, needs_level_3),
            (WITH_IMPORTS, !self.imports.is_empty()),
            (WITH_CATALOG, !self.catalog.is_empty()),
            (WITH_ID, needs_level_2),
        ];
        needed.into_iter().find(|(_, is_needed)| *is_needed).map_or(FIRST, |(format, _)| format)
    }

    /// Encodes a head with these sections.
    pub(super) fn encode(&self, head: &impl Serialize, traits: HeadTraits) -> Bytes {
        match self.format(traits) {
            WITH_PASSWORDS => {
                let earlier = self.encode_as(self.format_without_passwords(traits), head);
                codec::encode(WITH_PASSWORDS.version, &(&earlier[..], &self.access.passwords))
            }
            format => self.encode_as(format, head),
        }
    }

    fn encode_as(&self, format: Format, head: &impl Serialize) -> Bytes {
        let with_id = (head, self.id, &self.access, &self.private, &self.routes);
        let with_imports = (with_id, &self.catalog, &self.imports);
        let with_owners = (with_imports, &self.owners, &self.deduplication_windows, &self.details);
        let with_settings = (with_owners, &self.parts.subscription_settings);
        match format {
            FIRST => codec::encode(format.version, head),
            WITH_ID => codec::encode(format.version, &with_id),
            WITH_CATALOG => codec::encode(format.version, &(with_id, &self.catalog)),
            WITH_IMPORTS => codec::encode(format.version, &with_imports),
            WITH_OWNERS => codec::encode(format.version, &with_owners),
            WITH_SETTINGS => codec::encode(format.version, &with_settings),
            WITH_TOPIC_NUMBERS => codec::encode(format.version, &(with_settings, self.parts.topic_numbers())),
            _ => codec::encode(format.version, &(with_owners, self.parts.encode(&self.access.passwords))),
        }
    }

    /// Decodes a head and its sections, in any format. `what` names the value in errors.
    pub(super) fn decode<Head: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<(Head, Self), CodecError> {
        if bytes.first() != Some(&WITH_PASSWORDS.version) {
            return Self::decode_unwrapped(what, bytes);
        }
        let (earlier, passwords): (Vec<u8>, Passwords) = decode(what, WITH_PASSWORDS, bytes)?;
        let (head, mut sections) = Self::decode_unwrapped(what, &earlier)?;
        Arc::make_mut(&mut sections.access).passwords = passwords;
        Ok((head, sections))
    }

    /// Decodes any format except [`WITH_PASSWORDS`], which wraps one of the others.
    fn decode_unwrapped<Head: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<(Head, Self), CodecError> {
        let mut it = Self::default();
        let mut parts = Parts::default();
        let mut passwords = Passwords::new();
        let is = |format: Format| bytes.first() == Some(&format.version);
        if is(FIRST) {
            return Ok((decode(what, FIRST, bytes)?, it));
        }

        // Each format begins with the fields of an earlier one. `with_id` gets those of `WITH_ID`.
        let with_id;
        if is(WITH_CATALOG) {
            (with_id, it.catalog) = decode(what, WITH_CATALOG, bytes)?;
        } else if is(WITH_IMPORTS) {
            (with_id, it.catalog, it.imports) = decode(what, WITH_IMPORTS, bytes)?;
        } else if [WITH_OWNERS, WITH_SETTINGS, WITH_TOPIC_NUMBERS, WITH_PARTS].into_iter().any(is) {
            let with_owners;
            if is(WITH_OWNERS) {
                with_owners = decode(what, WITH_OWNERS, bytes)?;
            } else if is(WITH_SETTINGS) {
                (with_owners, parts.subscription_settings) = decode(what, WITH_SETTINGS, bytes)?;
            } else if is(WITH_TOPIC_NUMBERS) {
                let numbers;
                (with_owners, parts.subscription_settings, numbers) = decode(what, WITH_TOPIC_NUMBERS, bytes)?;
                parts.add_topic_numbers(numbers);
            } else {
                let encoded: Vec<Payload>;
                (with_owners, encoded) = decode(what, WITH_PARTS, bytes)?;
                (parts, passwords) = Parts::decode(&encoded)?;
            }
            (with_id, it.catalog, it.imports, it.owners, it.deduplication_windows, it.details) = with_owners;
        } else {
            with_id = decode(what, WITH_ID, bytes)?;
        }

        let (head, id, access, private, routes): (Head, _, Access, _, _) = with_id;
        let access = Arc::new(Access { passwords, ..access });
        Ok((head, Self { id, access, private, routes, parts: Arc::new(parts), ..it }))
    }
}

fn decode<T: DeserializeOwned>(what: &'static str, format: Format, bytes: &[u8]) -> Result<T, CodecError> {
    codec::decode(what, format.version, CHECKPOINT_BYTES_MAX, bytes)
}

/// Whether a grant or a quota has a pattern that only feature level 3 can decode.
fn has_extended_patterns(access: &Access) -> bool {
    access.grants.values().flatten().any(|grant| grant.pattern.is_extended())
        || access.quotas.keys().any(|scope| matches!(scope, QuotaScope::Names(names) if names.is_extended()))
}
