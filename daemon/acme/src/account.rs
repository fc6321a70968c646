//! The cluster's account at each CA, and the back-off that all daemons and names share when a CA fails (rule A5).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::{Account, ExternalAccountKey, NewAccount};
use isochrone_config::CaSpec;

use crate::StoreError;
use crate::error::{OrderError, kind};
use crate::record::{CaRecord, Failure, retry_time};
use crate::renewal::{Renewal, Stored};
use crate::transport::CaTransport;

fn key_of(ca: &CaSpec) -> String {
    format!("ca/{}", ca.directory)
}

fn binding_of(ca: &CaSpec) -> Option<&String> {
    ca.eab.as_ref().map(|(id, _)| id)
}

/// Decodes base64 in either alphabet, with or without padding.
pub(crate) fn decode_secret(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim().trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

impl Renewal<'_> {
    async fn ca_record(&self, ca: &CaSpec) -> Result<Stored<CaRecord>, StoreError> {
        Stored::read(&*self.shared.cluster, key_of(ca)).await
    }

    /// Returns the CA's failure while its back-off lasts. Afterwards one caller in the cluster gets `None`, and finds out for all others
    /// whether the CA is back.
    pub(crate) async fn ca_backoff(&self, ca: &CaSpec) -> Result<Option<Failure>, StoreError> {
        let (mut stored, now) = (self.ca_record(ca).await?, self.shared.now());
        let Some(failure) = stored.value.failure.clone().filter(|failure| failure.settings == self.settings.fingerprint) else {
            return Ok(None);
        };
        if now < failure.retry_at {
            return Ok(Some(failure));
        }
        stored.value.failure = Some(Failure::of_ca(Some(&failure), &failure.reason, failure.settings, now));
        stored.write(&*self.shared.cluster, None, None).await.map(|()| None)
    }

    /// Records how a CA did. A failure during its back-off does not count again: it is that of the one caller, or a concurrent one.
    pub(crate) async fn record_ca(&self, ca: &CaSpec, failure: Option<(&str, Option<i64>)>) -> Result<(), StoreError> {
        let (mut stored, now, settings) = (self.ca_record(ca).await?, self.shared.now(), self.settings.fingerprint);
        let last = stored.value.failure.take();
        stored.value.failure = failure.map(|(reason, retry_after)| {
            let next = Failure::of_ca(last.as_ref(), reason, settings, now);
            let counted = last.as_ref().filter(|last| last.settings == settings && now < last.retry_at).unwrap_or(&next);
            Failure { count: counted.count, retry_at: counted.retry_at.max(retry_time(now, retry_after)), ..next.clone() }
        });
        if stored.value.failure == last { Ok(()) } else { stored.write(&*self.shared.cluster, None, None).await }
    }

    /// Removes an account that the CA no longer knows, so that the next attempt creates one.
    pub(crate) async fn drop_account(&self, ca: &CaSpec) -> Result<(), StoreError> {
        let mut stored = self.ca_record(ca).await?;
        stored.value.account = None;
        stored.write(&*self.shared.cluster, None, None).await
    }

    /// The account at a CA. The first daemon that needs one creates it, under a lock.
    pub(crate) async fn account(&self, ca: &CaSpec, transport: &CaTransport) -> Result<Account, OrderError> {
        if let Some(account) = self.stored_account(ca, transport).await? {
            return Ok(account);
        }
        let create = async |lease| {
            if let Some(account) = self.stored_account(ca, transport).await? {
                return Ok(account);
            }
            let (account, credentials) = self.register(ca, transport).await?;
            let sealed = self.shared.keys.seal(&key_of(ca), &credentials).await?;
            let mut stored = self.ca_record(ca).await?;
            stored.value.account = Some(sealed);
            stored.value.binding = binding_of(ca).cloned();
            stored.write(&*self.shared.cluster, None, Some(&lease)).await?;
            tracing::info!(directory = ca.directory, account = account.id(), "created an ACME account");
            Ok(account)
        };
        self.shared.locked(&key_of(ca), create).await
    }

    async fn stored_account(&self, ca: &CaSpec, transport: &CaTransport) -> Result<Option<Account>, OrderError> {
        let record = self.ca_record(ca).await?.value;
        let Some(sealed) = record.account else { return Ok(None) };
        // Only a new account can be bound to another key (RFC 8555 section 7.3.4).
        if record.binding.as_ref().zip(binding_of(ca)).is_some_and(|(bound, configured)| bound != configured) {
            return Ok(None);
        }
        let opened = self.shared.keys.open(&key_of(ca), &sealed).await?;
        let Some(credentials) = opened.and_then(|bytes| serde_json::from_slice(&bytes).ok()) else { return Ok(None) };
        let account = Account::builder_with_http(Box::new(transport.clone())).from_credentials(credentials).await;
        account.map(Some).map_err(|error| OrderError::from(error).of_ca())
    }

    /// Whether the CA refuses the account itself. After a refused order, `unauthorized` can mean the account or the name.
    pub(crate) async fn is_refused(&self, account: &Account) -> bool {
        let contact = self.contact();
        match account.update_contacts(&Vec::from_iter(contact.as_deref())).await {
            Err(instant_acme::Error::Api(problem)) => matches!(kind(&problem), "unauthorized" | "accountDoesNotExist"),
            _ => false,
        }
    }

    fn contact(&self) -> Option<String> {
        self.settings.spec.email.as_ref().map(|email| format!("mailto:{email}"))
    }

    async fn register(&self, ca: &CaSpec, transport: &CaTransport) -> Result<(Account, Vec<u8>), OrderError> {
        let binding = ca.eab.as_ref().map(|(id, secret)| {
            let secret = decode_secret(secret.expose()).ok_or_else(|| OrderError::Ca("`eab.hmac_key` is not base64".to_owned()));
            secret.map(|secret| ExternalAccountKey::new(id.clone(), &secret))
        });
        let binding = binding.transpose()?;
        let contact = self.contact();
        let contact = Vec::from_iter(contact.as_deref());
        let request = NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
        let created =
            Account::builder_with_http(Box::new(transport.clone())).create(&request, ca.directory.clone(), binding.as_ref()).await;
        let (account, credentials) = created.map_err(|error| OrderError::from(error).of_ca())?;
        Ok((account, serde_json::to_vec(&credentials).map_err(|error| OrderError::Ca(error.to_string()))?))
    }
}
