//! The client for S3-compatible object storage.

use std::cell::Cell;
use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, Checksum};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};

use super::args::BucketArgs;
use crate::failure::{CommandFailure, ExitReason};

/// How long the library retries a request that fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times an operation that times out is tried. The library cannot retry it, because one timeout uses up its retry budget.
const TIMEOUT_ATTEMPTS: usize = 4;

/// The objects under one prefix.
pub(super) struct BackupBucket {
    /// Sends no checksum, unless `AWS_CHECKSUM_ALGORITHM` names one.
    store: PrefixStore<AmazonS3>,
    /// Sends a checksum with each upload. Object Lock requires one, and some S3-compatible servers reject it.
    checksummed: PrefixStore<AmazonS3>,
    sends_checksums: Cell<bool>,
}

impl BackupBucket {
    pub(super) fn open(builder: AmazonS3Builder, name: &str, prefix: Path, args: &BucketArgs) -> Result<Self, CommandFailure> {
        let sends_checksums = Cell::new(builder.get_config_value(&Setting::Checksum).is_none());
        let checksummed = PrefixStore::new(client(builder.clone().with_checksum_algorithm(Checksum::SHA256), name, args)?, prefix.clone());
        Ok(Self { store: PrefixStore::new(client(builder, name, args)?, prefix), checksummed, sends_checksums })
    }

    pub(super) async fn read(&self, name: &str) -> object_store::Result<Bytes> {
        retry_timeouts(|| async { self.store.get(&name.into()).await?.bytes().await }).await
    }

    pub(super) async fn write(&self, name: &str, bytes: Bytes) -> object_store::Result<()> {
        let path = Path::from(name);
        if self.sends_checksums.get() {
            match retry_timeouts(|| self.checksummed.put(&path, bytes.clone().into())).await {
                Err(error) if may_reject_checksums(&error) => {}
                result => return result.map(drop),
            }
        }
        retry_timeouts(|| self.store.put(&path, bytes.clone().into())).await?;
        self.sends_checksums.set(false);
        Ok(())
    }

    pub(super) async fn delete(&self, name: &str) -> object_store::Result<()> {
        let path = Path::from(name);
        retry_timeouts(|| self.store.delete(&path)).await
    }

    pub(super) async fn list(&self, folder: &str) -> object_store::Result<Vec<ObjectMeta>> {
        retry_timeouts(|| self.store.list(Some(&folder.into())).try_collect()).await
    }
}

/// The library reports the status only as text.
fn may_reject_checksums(error: &object_store::Error) -> bool {
    let text = error.to_string();
    text.contains("400 Bad Request") || text.contains("501 Not Implemented")
}

fn is_timeout(error: &(dyn Error + 'static)) -> bool {
    error.downcast_ref::<HttpError>().is_some_and(|error| error.kind() == HttpErrorKind::Timeout)
        || error.downcast_ref::<reqwest::Error>().is_some_and(reqwest::Error::is_timeout)
        || error.source().is_some_and(is_timeout)
}

/// Every operation is idempotent, because a name is only ever written with one content.
async fn retry_timeouts<T, F: Future<Output = object_store::Result<T>>>(operation: impl Fn() -> F) -> object_store::Result<T> {
    for _ in 1..TIMEOUT_ATTEMPTS {
        match operation().await {
            Err(error) if is_timeout(&error) => {}
            result => return result,
        }
    }
    operation().await
}

/// Builds the client without sending a request. The library would default to Amazon S3 and to the cloud's metadata service, but here the
/// user has to opt in to each.
fn client(mut builder: AmazonS3Builder, name: &str, args: &BucketArgs) -> Result<AmazonS3, CommandFailure> {
    let usage_error = |detail: String| CommandFailure::new(ExitReason::Usage, format!("cannot use the bucket {name:?}"), detail);
    let set = |key| builder.get_config_value(&key).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        return Err(usage_error("expected s3://BUCKET/PREFIX; specify the server with --s3-endpoint".to_owned()));
    }
    if !args.s3_machine_role && set(Setting::AccessKeyId).and(set(Setting::SecretAccessKey)).is_none() {
        return Err(usage_error("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass --s3-machine-role".to_owned()));
    }
    let endpoint = args.s3_endpoint.clone().or_else(|| set(Setting::S3Endpoint)).or_else(|| set(Setting::Endpoint));
    if endpoint.is_none() && set(Setting::Region).is_none() {
        return Err(usage_error("pass --s3-endpoint, or set AWS_REGION to use Amazon S3".to_owned()));
    }
    // An environment file that was saved on Windows leaves a carriage return in each value.
    for (key, value) in [Setting::AccessKeyId, Setting::SecretAccessKey, Setting::Token, Setting::Region].map(|key| (key, set(key))) {
        builder = value.into_iter().fold(builder, |builder, value| builder.with_config(key, value));
    }
    if let Some(endpoint) = endpoint {
        let url = reqwest::Url::parse(&endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| usage_error(format!("the endpoint {endpoint:?} is not a valid https:// or http:// URL")))?;
        builder = builder
            .with_config(Setting::Client(ClientConfigKey::AllowHttp), (url.scheme() == "http").to_string())
            .with_config(Setting::S3Endpoint, url.as_str().trim_end_matches('/'));
    }
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    builder.with_bucket_name(name).with_retry(retry).build().map_err(|error| usage_error(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_and_server_must_be_explicit() {
        let refusal = |builder| client(builder, "backups", &BucketArgs::default()).expect_err("refused").detail;
        let keyed = || AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret");
        assert!(refusal(AmazonS3Builder::new()).contains("AWS_ACCESS_KEY_ID"));
        assert!(refusal(keyed()).contains("--s3-endpoint"));
        assert!(refusal(keyed().with_endpoint("localhost:9000")).contains("https://"));
    }
}
