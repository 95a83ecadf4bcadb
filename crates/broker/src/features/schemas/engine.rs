//! Compiles the catalog's schemas, and checks messages against them off the async runtime (docs/design/schemas.md).

mod bound;
mod documents;
mod revisions;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_model::meta::catalog::Kind;
use quorate_model::{ClusterMap, Reason};
use quorate_proto::catalog::{Revision, Schema};
use quorate_schema::Source;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use crate::platform::error::ApiError;

pub use quorate_schema::{Compatibility, Encoding, SchemaType, Validator};

pub use self::bound::violation;
pub(crate) use self::documents::{DOCUMENT_BYTES_MAX, enforced_binding, topic_schema, with_deleted_schema};
pub use self::documents::{Stored, not_found};
pub use self::revisions::{REVISIONS_MAX, add_revision};
pub(crate) use self::revisions::{is_same, make_newest};

/// Revisions that are stored from this feature level on check the formats `idn-email` and `idn-hostname`. Earlier ones
/// must go on accepting what their publishers send.
const IDN_FORMATS_LEVEL: u32 = 7;

/// The memory that all concurrent checks may use together. One check reserves between `CHECK_BYTES_MIN` and
/// `CHECK_BYTES_MAX` of it, so 2 to 16 checks run at once.
const WORK_BYTES: u32 = 256 << 20;
const CHECK_BYTES_MIN: u32 = WORK_BYTES / 16;
const CHECK_BYTES_MAX: u32 = WORK_BYTES / 2;

/// The most bytes of all decoded batches that are being checked or wait for a check.
const DECODED_BYTES: u32 = 64 << 20;

/// A node's validators.
pub struct Validators {
    /// The validation of published messages.
    pub publishing: Validation,
    /// The validation of new definitions and the decoding of messages, which must not delay publishers.
    pub trials: Validation,
    decoded: Semaphore,
    /// The cached result of [`Self::topics_with_deleted_schema`], after the version of the cluster map for which it was
    /// counted.
    deleted: Mutex<(u64, usize)>,
}

impl Validators {
    /// The compiled schemas may take `cache_bytes` together, of which publishers get three quarters.
    pub(crate) fn new(cache_bytes: usize) -> Self {
        let decoded = Semaphore::new(DECODED_BYTES as usize);
        Self {
            publishing: Validation::new(cache_bytes / 4 * 3),
            trials: Validation::new(cache_bytes / 4),
            decoded,
            deleted: Mutex::default(),
        }
    }

    /// The number of topics that enforce a deleted schema. It is counted once for each version of the map.
    pub(crate) fn topics_with_deleted_schema(&self, map: &ClusterMap) -> i64 {
        let mut deleted = self.deleted.lock();
        if deleted.0 != map.version {
            *deleted =
                (map.version, with_deleted_schema(map, map.catalog.all(Kind::Topic).map(|(name, _)| name)).len());
        }
        i64::try_from(deleted.1).unwrap_or(i64::MAX)
    }
}

/// A cache of compiled schemas, and a limit on the work that uses them.
pub struct Validation {
    /// The compiled schemas by the version of their document, which is unique across documents.
    cache: Mutex<BTreeMap<u64, Cached>>,
    /// Beyond this size of compiled schemas, those that were used least recently are dropped.
    cache_bytes: usize,
    memory: Arc<Semaphore>,
}

struct Cached {
    name: String,
    used: Instant,
    compiled: Arc<OnceCell<Arc<Compiled>>>,
}

/// A schema whose revisions are compiled.
pub struct Compiled {
    /// The schema's id, which distinguishes it from a later schema with the same name.
    pub id: u64,
    /// The schema's language.
    pub kind: SchemaType,
    compatibility: Compatibility,
    /// The revisions against which messages can be checked, the newest first.
    pub revisions: Vec<(Revision, Validator)>,
    bytes: usize,
}

impl Validation {
    fn new(cache_bytes: usize) -> Self {
        Self { cache: Mutex::default(), cache_bytes, memory: Arc::new(Semaphore::new(WORK_BYTES as usize)) }
    }

    /// Runs costly work off the async runtime.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.run_with(usize::MAX, work).await?
    }

    async fn run_with<T: Send + 'static>(
        &self,
        memory_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let bytes = u32::try_from(memory_bytes).unwrap_or(u32::MAX).clamp(CHECK_BYTES_MIN, CHECK_BYTES_MAX);
        let memory = Arc::clone(&self.memory).acquire_many_owned(bytes).await;
        let done = tokio::task::spawn_blocking(move || {
            let _memory = memory;
            work()
        });
        done.await.map_err(|error| ApiError::internal(error.to_string()))
    }

    /// The schema with this name, if there is one. Concurrent callers share one compilation.
    ///
    /// # Errors
    /// If a stored definition is invalid.
    pub async fn compiled(&self, map: &ClusterMap, name: &str) -> Result<Option<Arc<Compiled>>, ApiError> {
        let Some(document) = map.catalog.get(Kind::Schema, name) else { return Ok(None) };
        let cell = {
            let mut cache = self.cache.lock();
            let used = Instant::now();
            let new = || Cached { name: name.to_owned(), used, compiled: Arc::default() };
            Arc::clone(&cache.entry(document.version).and_modify(|it| it.used = used).or_insert_with(new).compiled)
        };
        let compiling = cell.get_or_try_init(|| async {
            self.evict(map);
            let schema = Schema::load(map, name)?.unwrap_or_default();
            self.run(move || Compiled::of(schema).map(Arc::new)).await
        });
        Ok(Some(Arc::clone(compiling.await?)))
    }

    /// Drops the schemas that were changed or deleted, and those beyond `cache_bytes`.
    fn evict(&self, map: &ClusterMap) {
        let mut cache = self.cache.lock();
        cache.retain(|version, it| {
            *version > map.version || map.catalog.get(Kind::Schema, &it.name).is_some_and(|it| it.version == *version)
        });
        let sizes = cache.iter().filter_map(|(version, it)| Some((it.used, *version, it.compiled.get()?.bytes)));
        let mut sizes = Vec::from_iter(sizes);
        let mut total = 0;
        sizes.sort_unstable();
        for (_, version, bytes) in sizes.into_iter().rev() {
            if total + bytes > self.cache_bytes {
                cache.remove(&version);
            } else {
                total += bytes;
            }
        }
    }
}

impl Compiled {
    fn of(schema: Schema) -> Result<Self, ApiError> {
        let kind = schema.r#type();
        let compatibility = schema.compatibility();
        // Of a JSON Schema, only the newest revision is used. An older revision would accept any value in the
        // properties that it doesn't declare.
        let used = if kind == SchemaType::JsonSchema { 1 } else { usize::MAX };
        let with_validator = |it: Revision| compile(kind, &it).map(|validator| (it, validator));
        let revisions: Vec<_> =
            schema.revisions.into_iter().rev().take(used).map(with_validator).collect::<Result<_, _>>()?;
        let bytes = revisions.iter().map(|(it, validator)| validator.compiled_bytes(source(it))).sum();
        Ok(Self { id: schema.id, kind, compatibility, revisions, bytes })
    }
}

fn source(revision: &Revision) -> Source<'_> {
    let Revision { definition, descriptor_set, message_name, level, .. } = revision;
    Source { definition, descriptor_set, message_name, ignores_idn_formats: *level < IDN_FORMATS_LEVEL }
}

/// Compiles a revision. Blocks the calling thread.
///
/// # Errors
/// If the revision's definition is invalid.
pub fn compile(kind: SchemaType, revision: &Revision) -> Result<Validator, ApiError> {
    Validator::compile_source(kind, source(revision)).map_err(|why| invalid_definition(&why))
}

/// Like [`compile`], for a definition from a request to Google's Pub/Sub API, which allows fewer features.
///
/// # Errors
/// If it is invalid by Google's rules.
pub fn compile_for_google(kind: SchemaType, definition: &str) -> Result<Validator, ApiError> {
    let validator = Validator::compile(kind, definition).map_err(|why| invalid_definition(&why))?;
    let refusal = |why| {
        invalid_definition(&format!("{why}; that is the rule of Google's API, and `quorate schema put` takes the file"))
    };
    validator.beyond_basic_rules().map_or(Ok(validator), |why| Err(refusal(why)))
}

/// Applies the stricter rules for a definition that is about to be stored.
///
/// # Errors
/// If the definition breaks one of those rules.
pub fn check_new(validator: Validator) -> Result<Validator, ApiError> {
    validator.violation().map_or(Ok(validator), |why| Err(invalid_definition(&why)))
}

fn invalid_definition(why: &str) -> ApiError {
    let text = format!("schema.definition isn't valid: {why}");
    ApiError::new(Reason::InvalidArgument, text).with("field", &"schema.definition")
}
