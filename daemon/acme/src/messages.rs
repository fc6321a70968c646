//! The messages between daemons. They are JSON, and a daemon ignores one that it does not know.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "message", rename_all = "snake_case")]
pub(crate) enum PeerMessage {
    /// The sender's seal keys. The response has the receiver's, once it has stored the sender's.
    SealKeys { keys: Vec<[u8; 32]> },
    /// The responses to serve for these challenges.
    Challenges { challenges: Vec<ChallengeResponse> },
    /// The name's record has changed.
    Changed { name: String },
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum ChallengeResponse {
    Http {
        token: String,
        response: String,
    },
    /// `digest` is the SHA-256 of the key authorization.
    TlsAlpn {
        name: String,
        digest: [u8; 32],
    },
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    // Serialization fails only for maps with non-string keys, and these messages have none.
    serde_json::to_vec(message).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_are_pinned() {
        let digest = serde_json::to_string(&[7; 32]).expect("JSON");
        for pinned in [
            format!(r#"{{"message":"seal_keys","keys":[{digest}]}}"#),
            r#"{"message":"challenges","challenges":[{"kind":"http","token":"t","response":"t.k"}]}"#.to_owned(),
            format!(r#"{{"message":"challenges","challenges":[{{"kind":"tls_alpn","name":"a.test","digest":{digest}}}]}}"#),
            r#"{"message":"changed","name":"a.test"}"#.to_owned(),
        ] {
            assert_eq!(encode(&serde_json::from_str::<PeerMessage>(&pinned).expect("a message")), pinned);
        }
    }
}
