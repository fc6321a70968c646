//! One attempt to get a certificate from one CA. It continues the order in the record, if there is one (rule A1).

use std::time::Duration;

use instant_acme::{Account, CertificateIdentifier, Identifier, NewOrder, Order, OrderStatus};
use isochrone_config::CaSpec;
use isochrone_tls::Certificate;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::time::{Instant, sleep};

use crate::challenge::explain_invalid;
use crate::dns::TxtRecord;
use crate::error::OrderError;
use crate::record::{Issued, NameRecord, PendingOrder};
use crate::renewal::{Renewal, Stored};
use crate::transport::CaTransport;

const POLL_FIRST: Duration = Duration::from_millis(500);
const POLL_MAX: Duration = Duration::from_secs(30);
/// The longest wait for a validation or an issuance.
const POLL_TIMEOUT: Duration = Duration::from_secs(300);
/// The most changes of an order's status that are followed.
const STEPS_MAX: usize = 6;

/// The certificate's id in renewal information (RFC 9773 section 4.1).
pub(crate) fn renewal_id(issued: &Issued) -> Option<CertificateIdentifier<'static>> {
    let chain = isochrone_pem::certificates(issued.chain.as_bytes()).ok()?;
    CertificateIdentifier::try_from(chain.first()?).ok().map(CertificateIdentifier::into_owned)
}

fn key_error(error: impl std::fmt::Display) -> OrderError {
    OrderError::Name(format!("cannot create a key or a certificate request: {error}"))
}

impl Renewal<'_> {
    /// Gets a certificate. The record is written when a new order exists, and the caller writes the result.
    pub(crate) async fn order(&self, ca: &CaSpec, transport: &CaTransport, record: &mut Stored<NameRecord>) -> Result<Issued, OrderError> {
        let account = self.account(ca, transport).await?;
        let (mut order, pending, key) = match self.resume(&account, ca, &record.value).await? {
            Some(resumed) => resumed,
            None => match self.begin(&account, ca, record).await {
                Err(OrderError::Name(reason)) if self.is_refused(&account).await => return Err(OrderError::AccountGone(reason)),
                result => result?,
            },
        };
        let mut records = Vec::new();
        let chain = self.complete(&mut order, &key, transport, &mut records).await;
        for record in &records {
            if let Err(error) = async { self.dns()?.clean_up(record).await.map_err(OrderError::Name) }.await {
                tracing::warn!(
                    record = record.name,
                    error = crate::record::printable(&error.to_string()),
                    "cannot delete a challenge's TXT record"
                );
            }
        }
        let chain = chain.map_err(OrderError::of_order)?;
        let now = self.shared.now();
        let unusable = |why: &dyn std::fmt::Display| OrderError::Name(format!("the CA issued an unusable certificate: {why}"));
        let Certificate { names, not_before, not_after, .. } =
            Certificate::from_pem(&chain, key.into()).map_err(|error| unusable(&error))?;
        if not_after <= now || !names.iter().any(|name| **name == *self.name) {
            return Err(unusable(&"it is for another name, or has expired by this machine's clock"));
        }
        let PendingOrder { directory, key, .. } = pending;
        let mut issued =
            Issued { chain, key, directory, issued_at: now, not_before, not_after, renew_at: 0, window: None, window_check_at: Some(now) };
        issued.plan_renewal(0.0);
        Ok(issued)
    }

    async fn resume(
        &self,
        account: &Account,
        ca: &CaSpec,
        record: &NameRecord,
    ) -> Result<Option<(Order, PendingOrder, KeyPair)>, OrderError> {
        let Some(pending) = record.order.as_ref().filter(|pending| pending.directory == ca.directory) else { return Ok(None) };
        let Some(key) = self.shared.keys.open(self.name, &pending.key).await? else { return Ok(None) };
        let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(key)).map_err(key_error)?;
        match account.order(pending.url.clone()).await.map_err(OrderError::from) {
            Ok(order) => Ok(Some((order, pending.clone(), key))),
            // The CA has deleted the order, or it is another account's.
            Err(OrderError::Name(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn begin(
        &self,
        account: &Account,
        ca: &CaSpec,
        record: &mut Stored<NameRecord>,
    ) -> Result<(Order, PendingOrder, KeyPair), OrderError> {
        let key = KeyPair::generate().map_err(key_error)?;
        let sealed = self.shared.keys.seal(self.name, &key.serialize_der()).await?;
        let identifiers = [Identifier::Dns(self.name.to_owned())];
        let request = || ca.profile.iter().fold(NewOrder::new(&identifiers), |request, profile| request.profile(profile));
        // A CA refuses `replaces` if an earlier order has used it, so only the first attempt has it.
        let current = record.value.issued.as_ref().filter(|issued| issued.directory == ca.directory && issued.window.is_some());
        let order = match current.filter(|_| self.failures == 0).and_then(renewal_id) {
            None => account.new_order(&request()).await?,
            Some(id) => match account.new_order(&request().replaces(id)).await.map_err(OrderError::from) {
                Err(OrderError::Name(_)) => account.new_order(&request()).await?,
                Err(OrderError::Ca(reason)) if reason.contains("replaces") || reason.contains("ARI") => {
                    account.new_order(&request()).await?
                }
                result => result?,
            },
        };
        let pending = PendingOrder { directory: ca.directory.clone(), url: order.url().to_owned(), key: sealed };
        record.value.order = Some(pending.clone());
        let warn = |error: &_| tracing::warn!(name = self.name, %error, "cannot store a new order; the next attempt may place another");
        self.save(record).await.inspect_err(warn)?;
        tracing::info!(name = self.name, directory = ca.directory, "ordered a certificate");
        Ok((order, pending, key))
    }

    /// Takes an order from whichever status it has to its certificate chain.
    async fn complete(
        &self,
        order: &mut Order,
        key: &KeyPair,
        transport: &CaTransport,
        records: &mut Vec<TxtRecord>,
    ) -> Result<String, OrderError> {
        for _ in 0..STEPS_MAX {
            match order.state().status {
                OrderStatus::Pending => {
                    self.start_validation(order, records).await?;
                    wait_for_change(order, transport).await?;
                }
                OrderStatus::Ready => {
                    let mut params = CertificateParams::new([self.name.to_owned()]).map_err(key_error)?;
                    params.distinguished_name = DistinguishedName::new();
                    order.finalize_csr(params.serialize_request(key).map_err(key_error)?.der()).await?;
                }
                OrderStatus::Processing => wait_for_change(order, transport).await?,
                OrderStatus::Valid => return order.certificate().await?.ok_or_else(|| OrderError::Ca("it sent no certificate".to_owned())),
                OrderStatus::Invalid => return Err(explain_invalid(order).await?),
            }
        }
        Err(OrderError::Name("the CA does not advance the order".to_owned()))
    }
}

async fn wait_for_change(order: &mut Order, transport: &CaTransport) -> Result<(), OrderError> {
    let (status, deadline, mut delay) = (order.state().status, Instant::now() + POLL_TIMEOUT, POLL_FIRST);
    while Instant::now() < deadline {
        sleep(delay).await;
        if order.refresh().await?.status != status {
            return Ok(());
        }
        let requested = Duration::from_secs(transport.retry_after().unwrap_or(0).max(0).unsigned_abs());
        delay = (delay * 2).max(requested).min(POLL_MAX);
    }
    Err(OrderError::Name(format!("the CA has not advanced the order in {} s", POLL_TIMEOUT.as_secs())))
}
