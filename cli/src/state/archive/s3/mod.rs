//! A bucket in S3, or in a storage that is compatible with it.

mod errors;

use std::future::ready;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use funk::transport::BoxFuture;
use funk_config::internal::hide_passwords;
use funk_state::internal::archive::{Bucket, MAX_OBJECT_BYTES};
use futures_util::stream::{self, Stream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredentialProvider,
};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};

use errors::Cause;

/// Few, so that a wrong endpoint or an outage is reported within seconds. The archive itself retries for minutes.
const MAX_RETRIES: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct S3 {
    store: PrefixStore<AmazonS3>,
    credentials: AwsCredentialProvider,
}

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::other(hide_passwords(&reason.to_string()))
}

/// Without complete credentials, the client would wait for a metadata service that most machines lack.
fn check_credentials(is_set: impl Fn(Key) -> bool) -> Result<(), &'static str> {
    let pairs = [
        (
            [Key::AccessKeyId, Key::SecretAccessKey],
            "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        ),
        (
            [Key::WebIdentityTokenFile, Key::RoleArn],
            "set both AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN",
        ),
        (
            [
                Key::ContainerCredentialsFullUri,
                Key::ContainerAuthorizationTokenFile,
            ],
            "set both AWS_CONTAINER_CREDENTIALS_FULL_URI and AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ),
    ];
    let has_half_of_keys = is_set(Key::AccessKeyId) != is_set(Key::SecretAccessKey);
    let is_complete = pairs
        .iter()
        .any(|(keys, _)| keys.iter().all(|key| is_set(*key)))
        || is_set(Key::ContainerCredentialsRelativeUri)
        || is_set(Key::MetadataEndpoint);
    match pairs
        .iter()
        .find(|(keys, _)| keys.iter().any(|key| is_set(*key)))
    {
        _ if is_complete && !has_half_of_keys => Ok(()),
        Some((_, advice)) => Err(advice),
        None => Err(
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or see docs/operating/archive.md for roles",
        ),
    }
}

impl S3 {
    /// Takes its settings from the variables `AWS_*`.
    pub(super) fn open(bucket: &str, prefix: &str) -> io::Result<Self> {
        let mut builder = AmazonS3Builder::from_env();
        check_credentials(|key| builder.get_config_value(&key).is_some())
            .map_err(|advice| invalid(format!("S3 needs credentials: {advice}")))?;
        let endpoints = [Key::S3Endpoint, Key::Endpoint];
        let endpoint = endpoints
            .iter()
            .find_map(|key| builder.get_config_value(key));
        let is_plain = match endpoint.map(|url| reqwest::Url::parse(&url)) {
            None => false,
            Some(Ok(mut url)) if ["http", "https"].contains(&url.scheme()) => {
                // Requests are signed, so the URL's password has no use. The client's errors and log would repeat it.
                if url.password().is_some() {
                    _ = (url.set_username(""), url.set_password(None));
                    builder =
                        builder.with_config(Key::S3Endpoint, url.as_str().trim_end_matches('/'));
                }
                url.scheme() == "http"
            }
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
        let store =
            store.map_err(|error| invalid(format!("a variable AWS_* is invalid: {error}")))?;
        Ok(Self {
            credentials: store.credentials().clone(),
            store: PrefixStore::new(store, Path::parse(prefix).map_err(invalid)?),
        })
    }

    /// Sends a request that needs this permission.
    fn send<'a, T>(
        &'a self,
        permission: &'static str,
        request: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> BoxFuture<'a, io::Result<T>> {
        Box::pin(async move {
            // They are cached. The request would report a failure to get them as one of the bucket.
            if let Err(error) = self.credentials.get_credential().await {
                return Err(Cause::of(&error).of_credentials());
            }
            let response = request.await;
            response.map_err(|error| Cause::of(&error).of_request(permission))
        })
    }

    fn names(
        &self,
        names: Range<String>,
    ) -> impl Stream<Item = Result<String, Error>> + Unpin + use<> {
        let (folder, _) = names.start.split_once('/').unwrap_or_default();
        let (folder, start) = (Path::from(folder), Path::from(&*names.start));
        let objects = self.store.list_with_offset(Some(&folder), &start);
        objects
            .map_ok(|object| String::from(object.location))
            .try_take_while(move |name| ready(Ok(*name < names.end)))
    }
}

impl Bucket for S3 {
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<bool>> {
        Box::pin(async move {
            let (path, mode) = (Path::from(name), PutMode::Create.into());
            let put = self.send("s3:PutObject", async {
                match self.store.put_opts(&path, content.into(), mode).await {
                    Err(Error::AlreadyExists { .. }) => Ok(false),
                    put => put.map(|_| true),
                }
            });
            if put.await? {
                return Ok(true);
            }
            // The response also stands for a conflict with a write that may yet fail.
            let exists = self.send("s3:GetObject", async {
                match self.store.head(&path).await {
                    Err(Error::NotFound { .. }) => Ok(false),
                    head => head.map(|_| true),
                }
            });
            let conflict = "another write of the same object is in flight";
            match exists.await? {
                true => Ok(false),
                false => Err(io::Error::new(ErrorKind::Interrupted, conflict)),
            }
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        let read = self.send("s3:GetObject", async move {
            match self.store.get(&name.into()).await {
                Ok(object) if object.meta.size > MAX_OBJECT_BYTES => {
                    Ok(Err(ErrorKind::FileTooLarge.into()))
                }
                Ok(object) => Ok(Ok(Some(object.bytes().await?))),
                Err(error @ Error::NotFound { .. }) if !Cause::of(&error).lacks_bucket() => {
                    Ok(Ok(None))
                }
                Err(error) => Err(error),
            }
        });
        Box::pin(async { read.await? })
    }

    fn list(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Vec<String>>> {
        self.send("s3:ListBucket", self.names(names).try_collect())
    }

    fn first(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Option<String>>> {
        let mut names = self.names(names);
        self.send("s3:ListBucket", async move { names.try_next().await })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        let paths = stream::iter(names).map(|name| Ok(name.into())).boxed();
        let deleted = self.store.delete_stream(paths).map_ok(drop);
        self.send("s3:DeleteObject", deleted.try_collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_credentials_name_the_missing_variable() {
        let check = |set: &[Key]| check_credentials(|key| set.contains(&key));
        for (set, variable) in [
            (&[][..], "AWS_ACCESS_KEY_ID"),
            (
                &[Key::AccessKeyId, Key::MetadataEndpoint],
                "AWS_SECRET_ACCESS_KEY",
            ),
            (&[Key::WebIdentityTokenFile], "AWS_ROLE_ARN"),
            (
                &[Key::ContainerCredentialsFullUri],
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            ),
        ] {
            assert!(check(set).unwrap_err().contains(variable), "{set:?}");
        }
        assert!(check(&[Key::AccessKeyId, Key::SecretAccessKey]).is_ok());
        assert!(check(&[Key::RoleArn, Key::MetadataEndpoint]).is_ok());
    }
}
