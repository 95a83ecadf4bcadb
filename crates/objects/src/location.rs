//! [`Location`]: a directory, or a prefix in a bucket.

use std::path::PathBuf;

/// Where objects are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory.
    Directory(PathBuf),
    /// A prefix in a bucket, which Azure calls a container.
    Bucket {
        /// The kind of store.
        provider: Provider,
        /// The bucket's name.
        name: String,
        /// The prefix of the objects' names, which may be empty.
        prefix: String,
    },
}

/// A kind of object store. Its settings and credentials come from environment variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// `s3://`, with `AWS_…`.
    S3,
    /// `gs://`, with `GOOGLE_…`.
    Google,
    /// `az://`, with `AZURE_…`.
    Azure,
}

impl Location {
    /// The accepted forms, for error messages.
    pub const FORMS: &str = "a directory, or s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX";

    /// Parses a path or a bucket's URL. Returns `None` if the text is a URL of another kind, or names no bucket.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let Some((scheme, rest)) = text.split_once("://") else { return Some(Self::Directory(text.into())) };
        let provider = match scheme {
            "s3" => Provider::S3,
            "gs" => Provider::Google,
            "az" => Provider::Azure,
            _ => return None,
        };
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        (!name.is_empty()).then(|| Self::Bucket { provider, name: name.to_owned(), prefix: prefix.to_owned() })
    }
}
