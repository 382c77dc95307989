//! A bucket in S3, or in a storage that is compatible with it.

use std::error::Error as _;
use std::future::ready;
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use funk::transport::BoxFuture;
use funk_state::archive::Bucket;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

/// Few, so that a wrong endpoint is reported within seconds. The archiver itself retries for ever.
const MAX_RETRIES: usize = 5;
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Without any of these, the client would wait for a metadata service that most machines lack.
const CREDENTIALS: [Key; 5] = [
    Key::AccessKeyId,
    Key::WebIdentityTokenFile,
    Key::ContainerCredentialsRelativeUri,
    Key::ContainerCredentialsFullUri,
    Key::MetadataEndpoint,
];

pub(super) struct S3(PrefixStore<AmazonS3>);

/// With the root cause, such as a refused connection.
fn described(error: Error) -> io::Error {
    let (text, causes) = (
        error.to_string(),
        std::iter::successors(error.source(), |&cause| cause.source()),
    );
    io::Error::other(match causes.last().map(ToString::to_string) {
        Some(cause) if !text.contains(&cause) => format!("{text}: {cause}"),
        _ => text,
    })
}

impl S3 {
    /// Takes its settings from the variables `AWS_*`.
    pub(super) fn open(bucket: &str, prefix: &str) -> io::Result<Self> {
        let builder = AmazonS3Builder::from_env();
        let setting = |key: &Key| builder.get_config_value(key);
        if CREDENTIALS.iter().all(|key| setting(key).is_none()) {
            return Err(io::Error::other(
                "S3 needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or see docs/operating/archive.md for roles",
            ));
        }
        let endpoint = setting(&Key::S3Endpoint).or(setting(&Key::Endpoint));
        let endpoint = endpoint.map(|url| reqwest::Url::parse(&url));
        let is_plain = match endpoint {
            None => false,
            Some(Ok(url)) if ["http", "https"].contains(&url.scheme()) => url.scheme() == "http",
            Some(_) => {
                let advice = "AWS_ENDPOINT_URL must be a URL that begins with https:// or http://";
                return Err(io::Error::other(advice));
            }
        };
        _ = rustls::crypto::ring::default_provider().install_default();
        let retry = RetryConfig {
            max_retries: MAX_RETRIES,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let builder = builder.with_bucket_name(bucket).with_retry(retry);
        let store = builder.with_allow_http(is_plain).build();
        let prefix = Path::parse(prefix).map_err(io::Error::other)?;
        Ok(Self(PrefixStore::new(store.map_err(described)?, prefix)))
    }
}

impl Bucket for S3 {
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async move {
            let (path, mode) = (name.into(), PutMode::Create.into());
            match self.0.put_opts(&path, content.into(), mode).await {
                Ok(_) => Ok(true),
                // This also stands for a conflict with a write that may yet fail.
                Err(Error::AlreadyExists { .. }) => self.0.head(&path).await.map(|_| false),
                Err(error) => Err(error),
            }
            .map_err(described)
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            match self.0.get(&name.into()).await {
                Ok(object) => object.bytes().await.map(Some),
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
            }
            .map_err(described)
        })
    }

    fn list(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Vec<String>>> {
        let (folder, _) = names.start.split_once('/').unwrap_or_default();
        let (folder, start) = (Path::from(folder), Path::from(&*names.start));
        let objects = self.0.list_with_offset(Some(&folder), &start);
        let found = objects
            .map_ok(|object| String::from(object.location))
            .try_take_while(move |name| ready(Ok(*name < names.end)));
        Box::pin(found.map_err(described).try_collect())
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        let paths = stream::iter(names).map(|name| Ok(name.into())).boxed();
        let deleted = self.0.delete_stream(paths).map_ok(drop);
        Box::pin(deleted.map_err(described).try_collect())
    }
}
