//! The messages of [`DEPARTURE`](super::DEPARTURE).

use isochrone_command::admin::{DepartureOrder, DepartureProgress, OperatorRefusal};
use serde::{Deserialize, Serialize};

/// An operator's command to the receiver.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum DepartureRequest {
    /// Only reports the progress.
    Look,
    Begin,
    Cancel,
}

/// The progress of the receiver's departure, or why it rejects the command.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum DepartureResponse {
    Staying,
    Moving { slots: u64 },
    Delivering { writes: u64 },
    Removing,
    Left,
    Refused(String),
}

impl From<DepartureOrder> for DepartureRequest {
    fn from(order: DepartureOrder) -> Self {
        match order {
            DepartureOrder::Look => Self::Look,
            DepartureOrder::Begin => Self::Begin,
            DepartureOrder::Cancel => Self::Cancel,
        }
    }
}

impl From<DepartureRequest> for DepartureOrder {
    fn from(request: DepartureRequest) -> Self {
        match request {
            DepartureRequest::Look => Self::Look,
            DepartureRequest::Begin => Self::Begin,
            DepartureRequest::Cancel => Self::Cancel,
        }
    }
}

impl From<Result<DepartureProgress, OperatorRefusal>> for DepartureResponse {
    fn from(outcome: Result<DepartureProgress, OperatorRefusal>) -> Self {
        match outcome {
            Ok(DepartureProgress::Staying) => Self::Staying,
            Ok(DepartureProgress::Moving { slots }) => Self::Moving { slots },
            Ok(DepartureProgress::Delivering { writes }) => Self::Delivering { writes },
            Ok(DepartureProgress::Removing) => Self::Removing,
            Ok(DepartureProgress::Left) => Self::Left,
            Err(refusal) => Self::Refused(refusal.to_string()),
        }
    }
}

impl From<DepartureResponse> for Result<DepartureProgress, OperatorRefusal> {
    fn from(answer: DepartureResponse) -> Self {
        match answer {
            DepartureResponse::Staying => Ok(DepartureProgress::Staying),
            DepartureResponse::Moving { slots } => Ok(DepartureProgress::Moving { slots }),
            DepartureResponse::Delivering { writes } => Ok(DepartureProgress::Delivering { writes }),
            DepartureResponse::Removing => Ok(DepartureProgress::Removing),
            DepartureResponse::Left => Ok(DepartureProgress::Left),
            DepartureResponse::Refused(why) => Err(OperatorRefusal::Conflict(why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DepartureRequest::{Begin, Cancel, Look};
    use super::DepartureResponse::{Delivering, Left, Moving, Refused, Removing, Staying};

    #[test]
    fn the_bytes_are_pinned() {
        let answers = [Staying, Moving { slots: 7 }, Delivering { writes: 9 }, Removing, Left, Refused("x".to_owned())];
        let bytes = postcard::to_vec(&([Look, Begin, Cancel], answers)).expect("encodes");
        assert_eq!(bytes, [0, 1, 2, 0, 1, 7, 2, 9, 3, 4, 5, 1, b'x']);
    }
}
