//! [`Place`]: where the objects of a location are.
//!
//! Versions before 0.4.0 percent-encoded the prefix, and assumed that an endpoint which is addressed by host name
//! includes the bucket. So a location can have two places: that *earlier* place, and the *corrected* one. A location
//! that has objects in the earlier place keeps using it. The first request lists both places to find out.

use std::fmt;
use std::sync::{Arc, OnceLock};

use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, Result};
use tokio::sync::OnceCell;

use crate::Caller;
use crate::bucket::Bucket;
use crate::clients::Clients;

/// The name of an empty object that keeps the earlier place from becoming empty, so that a node that restarts chooses
/// the same place as the other nodes.
const MARKER: &str = "quorate-location";

/// The HTTP statuses by which a store says that a place doesn't exist or isn't the caller's. `object_store` has the
/// status only in the error's text.
const REFUSALS: [&str; 4] = ["400 Bad Request", "403 Forbidden", "404 Not Found", "405 Method Not Allowed"];

/// The limit on objects that are listed to find one of Quorate's. A place with more objects is assumed to hold
/// Quorate's too.
const LISTED_MAX: usize = 10_000;

static NOTIFY: OnceLock<fn(&str)> = OnceLock::new();

/// Sets how this process tells its user that a location keeps an earlier place. Only the first call has an effect.
pub fn notify_with(notify: fn(&str)) {
    NOTIFY.get_or_init(|| notify);
}

#[derive(Debug)]
pub(crate) enum Place {
    Only(Arc<Clients>),
    Either(Box<Choice>),
}

pub(crate) struct Choice {
    earlier: Arc<Clients>,
    corrected: Arc<Clients>,
    chosen: OnceCell<Arc<Clients>>,
    caller: Caller,
    /// For messages: the location's name, and a description of how its earlier place differs from the corrected one.
    names: (String, String),
    has_same_bucket: bool,
}

/// Why a request has chosen no place.
enum Undecided {
    /// This request uses these clients, and the next request tries again to choose a place.
    Uses(Arc<Clients>),
    Failed(Error),
}

impl From<Error> for Undecided {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The result of listing a bucket's prefix for Quorate's objects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Objects,
    Nothing,
    Refused,
}

impl Place {
    pub(crate) fn of_bucket(given: &Bucket<'_>, name: &str, prefix: &str, caller: Caller) -> Result<Self, String> {
        let earlier = Arc::new(Clients::of_bucket(given, caller)?);
        let Some(corrected) = given.corrected(prefix) else { return Ok(Self::Only(earlier)) };
        Ok(Self::Either(Box::new(Choice {
            earlier,
            corrected: Arc::new(Clients::of_bucket(&corrected, caller)?),
            chosen: OnceCell::new(),
            caller,
            names: (format!("{name}/{prefix}"), given.difference(&corrected)),
            has_same_bucket: given.has_same_bucket(&corrected),
        })))
    }

    pub(crate) async fn clients(&self, writes: bool) -> Result<Arc<Clients>> {
        let choice = match self {
            Self::Only(clients) => return Ok(Arc::clone(clients)),
            Self::Either(choice) => choice,
        };
        match choice.chosen.get_or_try_init(|| Box::pin(choice.choose(writes))).await {
            Ok(chosen) => Ok(Arc::clone(chosen)),
            Err(Undecided::Uses(clients)) => Ok(clients),
            Err(Undecided::Failed(error)) => Err(error),
        }
    }
}

impl Choice {
    async fn choose(&self, writes: bool) -> Result<Arc<Clients>, Undecided> {
        let earlier = match self.earlier.send(has_own_objects).await {
            Ok(true) => Content::Objects,
            Ok(false) => Content::Nothing,
            Err(error) if REFUSALS.iter().any(|status| error.to_string().contains(status)) => Content::Refused,
            Err(error) => return Err(error.into()),
        };
        // If the earlier endpoint answers like a bucket, the corrected host may not exist. It is then asked without
        // retries, so that its failure causes no long wait.
        let is_in_doubt = earlier == Content::Objects || (earlier == Content::Nothing && !self.has_same_bucket);
        let corrected = match is_in_doubt {
            true => has_own_objects(Arc::clone(&self.corrected.without_retries)).await,
            false => self.corrected.send(has_own_objects).await,
        };
        match (earlier, corrected) {
            (Content::Objects, corrected) => self.keep_earlier(writes, corrected.unwrap_or(false)).await,
            (_, Ok(_)) => Ok(Arc::clone(&self.corrected)),
            (_, Err(error)) if is_in_doubt => Err(self.unreachable_bucket(&error).into()),
            // Wrong credentials make both places refuse, which must not decide for either of them.
            (_, Err(error)) => Err(error.into()),
        }
    }

    /// Explains why the named bucket can't be listed, although the endpoint alone can. The endpoint may still be right:
    /// a service answers such a request with its list of buckets, which `object_store` takes for an empty bucket.
    fn unreachable_bucket(&self, error: &Error) -> Error {
        let location = &self.names.0;
        let bucket = location.split('/').next().unwrap_or_default();
        let why = if error.to_string().contains("NoSuchBucket") {
            format!("the store has no bucket {bucket} at this endpoint. Check the name in the location")
        } else {
            format!(
                "the bucket {bucket} can't be reached. Check its name, and your right to list it. If the endpoint \
                 leads to another bucket, give it without a bucket's name"
            )
        };
        Error::NotSupported { source: format!("{why}. The cause: {error}").into() }
    }

    async fn keep_earlier(&self, writes: bool, hides_objects: bool) -> Result<Arc<Clients>, Undecided> {
        if self.caller == Caller::Node {
            match self.earlier.put_marker(&Path::from(MARKER)).await {
                // The marker is optional if writing is forbidden, because a salvage may have only the permission to
                // read.
                Ok(()) | Err(Error::PermissionDenied { .. }) => {}
                Err(error) if writes => return Err(error.into()),
                Err(_) => return Err(Undecided::Uses(Arc::clone(&self.earlier))),
            }
        }
        let (location, difference) = &self.names;
        let hidden = if hides_objects { "; the objects at the named place are NOT used" } else { "" };
        let notice = format!("{location} stays where versions before 0.4.0 have it: {difference}{hidden}");
        NOTIFY.get().into_iter().for_each(|notify| notify(&notice));
        Ok(Arc::clone(&self.earlier))
    }
}

async fn has_own_objects(client: Arc<dyn ObjectStore>) -> Result<bool> {
    let is_own = |(number, listed): (usize, Result<ObjectMeta>)| {
        Ok(is_own_name(listed?.location.as_ref()) || number >= LISTED_MAX)
    };
    client.list(None).enumerate().map(is_own).try_any(std::future::ready).await
}

/// Whether a name has the form of an object of a backup, a ledger, the blobs or the tier.
fn is_own_name(name: &str) -> bool {
    let is_hex = |text: &str, digits| text.len() >= digits && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    match Vec::from_iter(name.split('/'))[..] {
        [MARKER] => true,
        [_, _, ..] if name.rsplit_once('.').is_some_and(|(_, hash)| is_hex(hash, 64)) => true,
        ["tier", cluster, _, ..] if is_hex(cluster, 8) => true,
        [cluster, "files" | "markers" | "references" | "sha256" | "topics", _, ..] if is_hex(cluster, 8) => true,
        [_, partition, _, ..] => {
            partition.parse::<u32>().is_ok() && (name.ends_with("/checkpoint") || name.contains("/tile/"))
        }
        _ => false,
    }
}

impl fmt::Debug for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Choice").field("names", &self.names).finish_non_exhaustive()
    }
}
