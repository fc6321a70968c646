//! Sets up the client of an S3-compatible store.

use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::{ClientConfigKey, RetryConfig};

use super::args::BucketArgs;
use crate::cli::failure::{CommandFailure, ExitReason};

/// How long one request is repeated.
const RETRIED_FOR: Duration = Duration::from_secs(30);

/// Sends nothing yet. Left to itself the library would turn to Amazon and to the cloud's metadata service: both have to be asked for.
pub(super) fn client(mut builder: AmazonS3Builder, name: &str, args: &BucketArgs) -> Result<AmazonS3, CommandFailure> {
    let wrong = |detail: String| CommandFailure::new(ExitReason::Usage, format!("cannot use the bucket {name:?}"), detail);
    let set = |key| builder.get_config_value(&key).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        return Err(wrong("s3://BUCKET/PREFIX is wanted; the server is given by --s3-endpoint".to_owned()));
    }
    if !args.s3_machine_role && set(Setting::AccessKeyId).and(set(Setting::SecretAccessKey)).is_none() {
        return Err(wrong("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --s3-machine-role".to_owned()));
    }
    let endpoint = args.s3_endpoint.clone().or_else(|| set(Setting::S3Endpoint)).or_else(|| set(Setting::Endpoint));
    if endpoint.is_none() && set(Setting::Region).is_none() {
        return Err(wrong("give --s3-endpoint, or set AWS_REGION for Amazon's".to_owned()));
    }
    // A file of variables that was saved on Windows leaves a carriage return in each.
    for (key, value) in [Setting::AccessKeyId, Setting::SecretAccessKey, Setting::Token, Setting::Region].map(|key| (key, set(key))) {
        builder = value.into_iter().fold(builder, |builder, value| builder.with_config(key, value));
    }
    if let Some(endpoint) = endpoint {
        let url = reqwest::Url::parse(&endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| wrong(format!("its endpoint {endpoint:?} is no URL that starts with https:// or http://")))?;
        builder = builder
            .with_config(Setting::Client(ClientConfigKey::AllowHttp), (url.scheme() == "http").to_string())
            .with_config(Setting::S3Endpoint, url.as_str().trim_end_matches('/'));
    }
    let retry = RetryConfig { retry_timeout: RETRIED_FOR, ..RetryConfig::default() };
    builder.with_bucket_name(name).with_retry(retry).build().map_err(|error| wrong(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_credentials_nor_a_server_are_guessed() {
        let refusal = |builder| client(builder, "backups", &BucketArgs::default()).expect_err("refused").detail;
        let keyed = || AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret");
        assert!(refusal(AmazonS3Builder::new()).contains("AWS_ACCESS_KEY_ID"));
        assert!(refusal(keyed()).contains("--s3-endpoint"));
        assert!(refusal(keyed().with_endpoint("localhost:9000")).contains("https://"));
    }
}
