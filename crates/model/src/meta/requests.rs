//! Deduplication of metadata requests. A client may retry seconds later, after others have changed or deleted the
//! resource. The retry must get the original outcome, and not be applied again.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::{REQUEST_ID_BYTES_MAX, REQUESTS_REMEMBERED};
use crate::meta::MetaRejected;
use crate::meta::maps::SharedMap;

/// The deduplication key of a request. It includes kind and name, because a client may reuse an id for different
/// requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Request<Name> {
    kind: RequestKind,
    name: Name,
    /// The client's request id. Empty: none.
    id: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum RequestKind {
    Create,
    Update,
    Delete,
}

/// The last [`REQUESTS_REMEMBERED`] requests for one resource type, each with the id of the affected resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Requests<Name: Ord, Id> {
    /// The id of the resource that each remembered request has affected.
    subjects: SharedMap<Request<Name>, Id>,
    order: EvictionOrder<Name>,
}

/// The remembered requests, oldest first. The keys only give them that order: they are neither encoded nor compared.
#[derive(Clone, Debug)]
struct EvictionOrder<Name>(SharedMap<u64, Request<Name>>);

impl<Name: PartialEq> PartialEq for EvictionOrder<Name> {
    fn eq(&self, other: &Self) -> bool {
        // The first comparison takes constant time for an unchanged clone.
        self.0 == other.0 || self.0.values().eq(other.0.values())
    }
}

impl<Name: Eq> Eq for EvictionOrder<Name> {}

impl<Name: Serialize> Serialize for EvictionOrder<Name> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.values())
    }
}

impl<'de, Name: Deserialize<'de>> Deserialize<'de> for EvictionOrder<Name> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let requests = Vec::<Request<Name>>::deserialize(deserializer)?;
        Ok(Self((0_u64..).zip(requests).collect()))
    }
}

impl<Name: Clone> Request<Name> {
    pub(super) fn new(kind: RequestKind, name: &Name, id: &str) -> Result<Self, MetaRejected> {
        if id.len() > REQUEST_ID_BYTES_MAX {
            return Err(MetaRejected::RequestIdTooLong { bytes: id.len() as u64 });
        }
        Ok(Self { kind, name: name.clone(), id: id.to_owned() })
    }
}

impl<Name: Ord, Id> Default for Requests<Name, Id> {
    fn default() -> Self {
        Self { subjects: SharedMap::new(), order: EvictionOrder(SharedMap::new()) }
    }
}

impl<Name: Ord + Clone, Id: Copy> Requests<Name, Id> {
    /// The resource that an earlier attempt of this request affected. Always `None` for a request without an id.
    pub(super) fn subject(&self, request: &Request<Name>) -> Option<Id> {
        self.subjects.get(request).copied()
    }

    /// Records a successful request.
    pub(super) fn remember(&mut self, request: Request<Name>, subject: Id) {
        if request.id.is_empty() || self.subjects.insert(request.clone(), subject).is_some() {
            return;
        }
        let order = &mut self.order.0;
        let position = order.last_key_value().map_or(0, |(last, _)| last + 1);
        order.insert(position, request);
        if order.len() > REQUESTS_REMEMBERED
            && let Some(first) = order.first_key_value().map(|(first, _)| *first)
            && let Some(oldest) = order.remove(&first)
        {
            self.subjects.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Request, RequestKind, Requests};
    use crate::ids::TopicId;
    use crate::limits::REQUESTS_REMEMBERED;
    use crate::names::TopicName;

    fn request(kind: RequestKind, id: &(impl ToString + ?Sized)) -> Request<TopicName> {
        Request::new(kind, &TopicName::parse("books").expect("a name"), &id.to_string()).expect("a short id")
    }

    #[test]
    fn only_the_most_recent_request_ids_are_remembered() {
        let mut requests = Requests::default();
        for number in 0..=REQUESTS_REMEMBERED as u64 {
            requests.remember(request(RequestKind::Create, &number), TopicId::new(number));
        }
        assert_eq!(requests.subject(&request(RequestKind::Create, &0)), None);
        assert_eq!(requests.subject(&request(RequestKind::Create, &1)), Some(TopicId::new(1)));
        assert_eq!(requests.subjects.len(), REQUESTS_REMEMBERED);
        assert_eq!(requests.subject(&request(RequestKind::Delete, &1)), None, "the same id, and another request");
        requests.remember(request(RequestKind::Create, ""), TopicId::new(1));
        assert_eq!(requests.subject(&request(RequestKind::Create, "")), None, "no id is no request's");
    }
}
