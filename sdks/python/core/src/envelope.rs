//! Keyrings, and the sealers and openers that use them.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use quorate_client::{KeyService, KeyServiceError, SealingKey, Signer, SigningKey};

use crate::call::block_on;
use crate::error::Failure;
use crate::runtime::attach_blocking;

/// The most characters of a key service's exception that an error quotes.
const EXCEPTION_CHARS_MAX: usize = 256;

type Key = [u8; 32];
/// The id, the name, the public key and the private key.
type SignerFields = (String, String, Key, Option<Key>);

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Keyring(quorate_client::Keyring);

#[pymethods]
impl Keyring {
    #[staticmethod]
    fn open(py: Python<'_>, file: PathBuf) -> PyResult<Self> {
        Ok(Self(py.detach(|| quorate_client::Keyring::open(file)).map_err(Failure::from)?))
    }

    #[staticmethod]
    fn of_service(service: Py<PyAny>) -> Self {
        Self(quorate_client::Keyring::from_service(PythonService(Arc::new(service))))
    }

    /// Without an id, returns the current key.
    fn key(&self, py: Python<'_>, id: Option<String>) -> PyResult<Option<(String, Key)>> {
        let keyring = self.0.clone();
        let key = block_on(py, async move {
            Ok(if let Some(id) = id { keyring.key(&id).await? } else { keyring.current_key().await? })
        })?;
        Ok(key.as_ref().map(SealingKey::parts).map(|(id, secret)| (id.to_owned(), *secret)))
    }

    /// Without an id, returns the current signer. Only that one has its private key.
    fn signer(&self, py: Python<'_>, id: Option<String>) -> PyResult<Option<SignerFields>> {
        let keyring = self.0.clone();
        block_on(py, async move {
            let current = keyring.current_signer().await?;
            let current = current.as_ref().map(SigningKey::parts);
            let Some(id) = id.or_else(|| current.map(|(id, _)| id.to_owned())) else { return Ok(None) };
            let seed = current.filter(|(current, _)| *current == id).map(|(_, seed)| *seed);
            let signer = keyring.signer(&id).await?;
            Ok(signer.as_ref().map(Signer::parts).map(|(name, public_key)| (id, name.to_owned(), *public_key, seed)))
        })
    }
}

#[pyfunction]
pub(crate) fn public_key(id: &str, private_key: Key) -> PyResult<Key> {
    Ok(SigningKey::new(id, &private_key).map_err(Failure::from)?.public_key())
}

struct PythonService(Arc<Py<PyAny>>);

#[derive(FromPyObject)]
struct PythonKey {
    id: String,
    secret: Key,
}

#[derive(FromPyObject)]
struct PythonSigner {
    id: String,
    name: String,
    public_key: Key,
    private_key: Option<Key>,
}

impl PythonService {
    async fn ask<T>(&self, method: &'static str, id: Option<&str>) -> Result<Option<T>, KeyServiceError>
    where
        T: for<'a, 'py> FromPyObject<'a, 'py, Error = PyErr> + Send + 'static,
    {
        let service = Arc::clone(&self.0);
        let id = id.map(str::to_owned);
        let answer = attach_blocking(move |py| {
            let service = service.bind(py);
            let found =
                if let Some(id) = id { service.call_method1(method, (id,)) } else { service.call_method0(method) };
            // Formatting an exception needs the GIL.
            let describe = |error: PyErr| error.to_string().chars().take(EXCEPTION_CHARS_MAX).collect::<String>();
            Ok(found.and_then(|found| found.extract::<Option<T>>()).map_err(describe))
        });
        Ok(answer.await.map_err(|_| "the interpreter is exiting")??)
    }

    async fn sealing_key(&self, method: &'static str, id: Option<&str>) -> Result<Option<SealingKey>, KeyServiceError> {
        let found = self.ask::<PythonKey>(method, id).await?;
        Ok(found.map(|key| SealingKey::new(&key.id, key.secret)).transpose()?)
    }
}

impl KeyService for PythonService {
    async fn current_key(&self) -> Result<Option<SealingKey>, KeyServiceError> {
        self.sealing_key("current_key", None).await
    }

    async fn key(&self, id: &str) -> Result<Option<SealingKey>, KeyServiceError> {
        self.sealing_key("key", Some(id)).await
    }

    async fn current_signer(&self) -> Result<Option<SigningKey>, KeyServiceError> {
        let Some(signer) = self.ask::<PythonSigner>("current_signer", None).await? else { return Ok(None) };
        let seed = signer.private_key.ok_or_else(|| format!("the current signer {} has no private key", signer.id))?;
        Ok(Some(SigningKey::new(&signer.id, &seed)?))
    }

    async fn signer(&self, id: &str) -> Result<Option<Signer>, KeyServiceError> {
        let found = self.ask::<PythonSigner>("signer", Some(id)).await?;
        Ok(found.map(|signer| Signer::new(&signer.name, signer.public_key)).transpose()?)
    }
}

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Sealer {
    pub(crate) inner: quorate_client::Sealer,
}

#[pymethods]
impl Sealer {
    #[new]
    fn new(keyring: &Keyring, sign_only: bool, compress: bool) -> Self {
        let sealer = quorate_client::Sealer::new(keyring.0.clone());
        let sealer = if sign_only { sealer.sign_only() } else { sealer };
        Self { inner: if compress { sealer.compress() } else { sealer } }
    }

    fn seal<'py>(&self, py: Python<'py>, topic: String, data: &[u8]) -> PyResult<Bound<'py, PyBytes>> {
        let sealer = self.inner.clone();
        let data = data.to_vec();
        Ok(PyBytes::new(py, &block_on(py, async move { Ok(sealer.seal_bytes(&topic, &data).await?) })?))
    }
}

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Opener {
    pub(crate) inner: quorate_client::Opener,
}

/// The flags of `quorate.Opener`.
#[derive(Clone, Copy, FromPyObject)]
struct Policy {
    signed: bool,
    allow_unsealed: bool,
    allow_plain: bool,
    any_topic: bool,
}

#[pymethods]
impl Opener {
    #[new]
    fn new(
        keyring: &Keyring,
        policy: Policy,
        signed_by: Option<Vec<String>>,
        from_topics: Option<Vec<String>>,
    ) -> Self {
        let mut opener = quorate_client::Opener::new(keyring.0.clone());
        if let Some(names) = signed_by {
            opener = opener.signed_by(names);
        }
        if let Some(topics) = from_topics {
            opener = opener.from_topics(topics);
        }
        let Policy { signed, allow_unsealed, allow_plain, any_topic } = policy;
        opener = if signed { opener.signed() } else { opener };
        opener = if allow_unsealed { opener.allow_unsealed() } else { opener };
        opener = if allow_plain { opener.allow_plain() } else { opener };
        Self { inner: if any_topic { opener.any_topic() } else { opener } }
    }

    fn open<'py>(&self, py: Python<'py>, topic: String, data: &[u8]) -> PyResult<Bound<'py, PyBytes>> {
        let opener = self.inner.clone();
        let data = Bytes::copy_from_slice(data);
        Ok(PyBytes::new(py, &block_on(py, async move { Ok(opener.open_bytes(&topic, &data).await?) })?))
    }
}
