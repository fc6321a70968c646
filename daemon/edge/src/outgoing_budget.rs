//! The memory budget for large responses that clients have yet to read. Identical bodies are shared, so many readers of one value count
//! once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use isochrone_ident::lock;
use isochrone_listener::auth::ClientIdentity;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::budget::{BodyBudget, HeldBytes, SMALL_BYTES};
use crate::problem::ApiProblem;

/// This many bytes from each end of a body are hashed to find a candidate for sharing.
const SAMPLE_BYTES: usize = 128;

type BodiesBySample = Mutex<BTreeMap<u64, Weak<SharedBody>>>;

/// Charges large responses to a budget until their last byte is sent.
pub(crate) struct OutgoingBudget {
    budget: BodyBudget,
    waiting: Arc<BodiesBySample>,
}

struct SharedBody {
    bytes: Bytes,
    sample: u64,
    registry: Arc<BodiesBySample>,
    _held: HeldBytes,
}

/// One reader's reference to a shared body.
struct SharedBodyRef(Arc<SharedBody>);

impl OutgoingBudget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { budget: BodyBudget::new(bytes_max), waiting: Arc::default() }
    }

    /// Returns the same bytes, charged to the budget for as long as any slice of them is alive. Fails with 503 if the budget is used up.
    pub(crate) fn count(&self, reader: &ClientIdentity, bytes: Bytes) -> Result<Bytes, ApiProblem> {
        if bytes.len() as u64 <= SMALL_BYTES {
            return Ok(bytes);
        }
        let sample = xxh3_64_with_seed(&bytes[..SAMPLE_BYTES], xxh3_64(&bytes[bytes.len() - SAMPLE_BYTES..]) ^ bytes.len() as u64);
        let waiting = || lock(&self.waiting);
        let alike = waiting().get(&sample).and_then(Weak::upgrade);
        if let Some(same) = alike.filter(|alike| std::ptr::eq(&*alike.bytes, &*bytes) || alike.bytes == bytes) {
            return Ok(Bytes::from_owner(SharedBodyRef(same)));
        }
        let detail = "responses that clients have not yet read have used up their memory: twice `limits.body_bytes_in_flight`, or this token's share";
        let held = self.budget.of(reader).hold(bytes.len() as u64).map_err(|problem| ApiProblem { detail: detail.into(), ..problem })?;
        let body = Arc::new(SharedBody { bytes, sample, registry: Arc::clone(&self.waiting), _held: held });
        waiting().insert(sample, Arc::downgrade(&body));
        Ok(Bytes::from_owner(SharedBodyRef(body)))
    }
}

impl AsRef<[u8]> for SharedBodyRef {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for SharedBody {
    fn drop(&mut self) {
        let mut waiting = lock(&self.registry);
        if waiting.get(&self.sample).is_some_and(|body| body.strong_count() == 0) {
            waiting.remove(&self.sample);
        }
    }
}
