//! The encoding of actions and results in a saga's record, which is stored and replicated. The API's types may change, but these bytes must
//! not.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{HttpCall, KeyRequirement, LockName, SagaAct, StepResult};
use isochrone_ident::{Key, Namespace, Version};
use serde::{Deserialize, Serialize};

use crate::wire;

#[derive(Serialize, Deserialize)]
enum StoredAct {
    Put { ns: Namespace, key: Key, demand: Option<StoredDemand>, value: Bytes, content_type: Option<Arc<str>>, ttl: Option<Duration> },
    Delete { ns: Namespace, key: Key, demand: Option<StoredDemand> },
    Add { ns: Namespace, key: Key, by: i64, ttl: Option<Duration> },
    Lock { name: String, wait: Duration },
    Unlock { name: String, step: usize },
    Call { method: Arc<str>, url: Arc<str>, headers: Vec<(Arc<str>, Arc<str>)>, body: Bytes },
}

#[derive(Serialize, Deserialize)]
enum StoredDemand {
    Version(Option<Version>),
    Absent,
    Exists,
}

#[derive(Serialize, Deserialize)]
enum StoredResult {
    Nothing,
    Counter(i64),
    Token(u64),
    Answer { status: u16, body: Option<Bytes> },
}

pub(super) fn encode_act(act: SagaAct) -> Bytes {
    let stored = |demand| match demand {
        KeyRequirement::Version(version) => StoredDemand::Version(version),
        KeyRequirement::Absent => StoredDemand::Absent,
        KeyRequirement::Exists => StoredDemand::Exists,
    };
    wire::encode(&match act {
        SagaAct::Put { ns, key, demand, value, content_type, ttl } => {
            StoredAct::Put { ns, key, demand: demand.map(stored), value, content_type, ttl }
        }
        SagaAct::Delete { ns, key, demand } => StoredAct::Delete { ns, key, demand: demand.map(stored) },
        SagaAct::Add { ns, key, by, ttl } => StoredAct::Add { ns, key, by, ttl },
        SagaAct::Lock { name, wait } => StoredAct::Lock { name: name.into(), wait },
        SagaAct::Unlock { name, step } => StoredAct::Unlock { name: name.into(), step },
        SagaAct::Call(HttpCall { method, url, headers, body }) => StoredAct::Call { method, url, headers, body },
    })
}

/// Returns `None` if the bytes cannot be decoded, which means that another version wrote them.
pub(super) fn decode_act(bytes: &[u8]) -> Option<SagaAct> {
    let asked = |demand| match demand {
        StoredDemand::Version(version) => KeyRequirement::Version(version),
        StoredDemand::Absent => KeyRequirement::Absent,
        StoredDemand::Exists => KeyRequirement::Exists,
    };
    let stored =
        wire::decode(bytes).map_err(|reason| tracing::error!(%reason, "cannot decode a saga step; another version may have written it"));
    Some(match stored.ok()? {
        StoredAct::Put { ns, key, demand, value, content_type, ttl } => {
            SagaAct::Put { ns, key, demand: demand.map(asked), value, content_type, ttl }
        }
        StoredAct::Delete { ns, key, demand } => SagaAct::Delete { ns, key, demand: demand.map(asked) },
        StoredAct::Add { ns, key, by, ttl } => SagaAct::Add { ns, key, by, ttl },
        StoredAct::Lock { name, wait } => SagaAct::Lock { name: LockName::new(&name).ok()?, wait },
        StoredAct::Unlock { name, step } => SagaAct::Unlock { name: LockName::new(&name).ok()?, step },
        StoredAct::Call { method, url, headers, body } => SagaAct::Call(HttpCall { method, url, headers, body }),
    })
}

pub(super) fn encode_result(result: &StepResult) -> Bytes {
    wire::encode(&match result.clone() {
        StepResult::Nothing => StoredResult::Nothing,
        StepResult::Counter(value) => StoredResult::Counter(value),
        StepResult::Token(token) => StoredResult::Token(token),
        StepResult::Answer { status, body } => StoredResult::Answer { status, body },
    })
}

/// Decodes a step's result. Empty bytes mean that it has none.
pub(super) fn decode_result(bytes: &[u8]) -> StepResult {
    match wire::decode(bytes) {
        Ok(StoredResult::Nothing) | Err(_) => StepResult::Nothing,
        Ok(StoredResult::Counter(value)) => StepResult::Counter(value),
        Ok(StoredResult::Token(token)) => StepResult::Token(token),
        Ok(StoredResult::Answer { status, body }) => StepResult::Answer { status, body },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn m3_acts_and_results_keep_their_bytes() {
        isochrone_pins::MessagePins::default().message::<StoredAct>("act", []).message::<StoredResult>("result", []).check("sagas");
    }
}
