//! Derives request ids from an `Idempotency-Key`. Every release must compute the same ids.

use isochrone_command::{IdempotencyKey, LockName};
use isochrone_quorum::{SagaId, SessionId};
use xxhash_rust::xxh3::xxh3_128;

fn hashed(parts: &[&str]) -> u128 {
    xxh3_128(parts.join("\0").as_bytes())
}

/// The nonce of a write (Q11).
pub(crate) fn of_write(key: &IdempotencyKey) -> u128 {
    hashed(&["named", key.as_str()])
}

/// The id of a transaction's first attempt.
pub(crate) fn of_transaction(key: &IdempotencyKey) -> u128 {
    hashed(&["transaction", key.as_str()])
}

/// The session that acquires a lock.
pub(crate) fn of_lock(lock: &LockName, key: &IdempotencyKey) -> SessionId {
    SessionId(hashed(&["lock", lock.as_str(), key.as_str()]))
}

/// The id of a saga.
pub(crate) fn of_saga(key: &IdempotencyKey) -> SagaId {
    SagaId(hashed(&["saga", key.as_str()]))
}
