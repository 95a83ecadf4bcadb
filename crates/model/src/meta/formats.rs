//! The format of the cluster map and of the metadata's checkpoint. Each begins with a *head* of its own, and the
//! [`Sections`] follow.

pub mod details;
pub mod difference;
pub(super) mod later_settings;
mod legacy;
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
use crate::access::Access;
use crate::codec::{self, CodecError};
use crate::ids::ClusterId;
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::partition::Payload;

/// The version byte. The format is closed: new metadata is a new [part](Parts).
pub(super) const FORMAT: u8 = 12;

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

impl<Private: Default + Serialize + DeserializeOwned> Sections<Private> {
    /// Encodes a head with these sections.
    pub(super) fn encode(&self, head: &impl Serialize) -> Bytes {
        let Self { id, access, private, routes, catalog, imports, owners, deduplication_windows, details, parts } =
            self;
        let sections = (id, access, private, routes, catalog, imports, owners, deduplication_windows, details);
        codec::encode(FORMAT, &(head, sections, parts.encode(&access.passwords)))
    }

    /// Decodes a head and its sections, in the format of any release. `what` names the value in errors.
    pub(super) fn decode<Head: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<(Head, Self), CodecError> {
        if bytes.first().is_some_and(|format| legacy::FORMATS.contains(format)) {
            return legacy::read(what, bytes);
        }

        let (head, sections, parts): (Head, _, Vec<Payload>) =
            codec::decode(what, FORMAT, CHECKPOINT_BYTES_MAX, bytes)?;
        let (id, access, private, routes, catalog, imports, owners, deduplication_windows, details) = sections;
        let (parts, passwords) = Parts::decode(&parts)?;
        let access = Arc::new(Access { passwords, ..access });
        let parts = Arc::new(parts);
        Ok((
            head,
            Self { id, access, private, routes, catalog, imports, owners, deduplication_windows, details, parts },
        ))
    }
}
