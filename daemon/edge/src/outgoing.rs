//! The memory of large answers that wait for their readers. Readers of the same bytes share them, so a crowd for one value counts once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use isochrone_ident::lock;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::auth::ClientIdentity;
use crate::budget::{BodyBudget, HeldBytes, SMALL_BYTES};
use crate::problem::ApiProblem;

/// So many bytes at each end of an answer find one that may be the same.
const SAMPLE_BYTES: usize = 128;

type BySample = Mutex<BTreeMap<u64, Weak<WaitingAnswer>>>;

/// Counts large answers until their last byte is sent.
pub(crate) struct OutgoingBudget {
    budget: BodyBudget,
    waiting: Arc<BySample>,
}

struct WaitingAnswer {
    bytes: Bytes,
    sample: u64,
    among: Arc<BySample>,
    _held: HeldBytes,
}

/// One reader's hold on an answer.
struct AnswerShare(Arc<WaitingAnswer>);

impl OutgoingBudget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { budget: BodyBudget::new(bytes_max), waiting: Arc::default() }
    }

    /// The same bytes, which count for as long as any part of them is kept; 503 when there is no room.
    pub(crate) fn count(&self, reader: &ClientIdentity, bytes: Bytes) -> Result<Bytes, ApiProblem> {
        if bytes.len() as u64 <= SMALL_BYTES {
            return Ok(bytes);
        }
        let sample = xxh3_64_with_seed(&bytes[..SAMPLE_BYTES], xxh3_64(&bytes[bytes.len() - SAMPLE_BYTES..]) ^ bytes.len() as u64);
        let waiting = || lock(&self.waiting);
        let alike = waiting().get(&sample).and_then(Weak::upgrade);
        if let Some(same) = alike.filter(|alike| std::ptr::eq(&*alike.bytes, &*bytes) || alike.bytes == bytes) {
            return Ok(Bytes::from_owner(AnswerShare(same)));
        }
        let detail =
            "answers that wait for their readers take all memory that they may: twice `limits.body_bytes_in_flight`, or this token's share";
        let held = self.budget.of(reader).hold(bytes.len() as u64).map_err(|problem| ApiProblem { detail: detail.into(), ..problem })?;
        let answer = Arc::new(WaitingAnswer { bytes, sample, among: Arc::clone(&self.waiting), _held: held });
        waiting().insert(sample, Arc::downgrade(&answer));
        Ok(Bytes::from_owner(AnswerShare(answer)))
    }
}

impl AsRef<[u8]> for AnswerShare {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for WaitingAnswer {
    fn drop(&mut self) {
        let mut waiting = lock(&self.among);
        if waiting.get(&self.sample).is_some_and(|answer| answer.strong_count() == 0) {
            waiting.remove(&self.sample);
        }
    }
}
