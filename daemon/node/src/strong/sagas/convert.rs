//! Converts between the API's saga types and those of the saga's record.

use isochrone_command::{
    KeyRequirement, Refusal, SagaAct as ApiAction, SagaId as ApiSagaId, SagaState, SagaStep as ApiStep, SagaView, StepState, StepView,
};
use isochrone_config::Mode;
use isochrone_ident::Namespace;
use isochrone_quorum::{Expect, KeyName, Saga, SagaAct, SagaId, SagaStanding, SagaStep, StepStanding};

use super::micros;
use super::stored;
use crate::strong::sagas::SagaDriver;
use crate::strong::values::revision_of;

impl SagaDriver {
    /// Converts the steps of a new saga.
    pub(super) fn steps_of(&self, steps: Vec<ApiStep>) -> Result<Vec<SagaStep>, Refusal> {
        let step = |ApiStep { act, undo }: ApiStep| {
            // The compensation for acquiring a lock is to release it.
            let undo = if matches!(act, ApiAction::Lock { .. }) { Some(act.clone()) } else { undo };
            Ok(SagaStep::new(self.act_of(act)?, undo.map(|undo| self.act_of(undo)).transpose()?))
        };
        steps.into_iter().map(step).collect()
    }

    /// Converts an action. Writes of strong keys become native actions of the driver, and all others are stored as opaque bytes.
    fn act_of(&self, action: ApiAction) -> Result<SagaAct, Refusal> {
        let view = self.local.view.load();
        if let ApiAction::Put { ns, .. } | ApiAction::Delete { ns, .. } | ApiAction::Add { ns, .. } = &action
            && view.stays_in_regions(ns)
        {
            // The saga's record has the values, and any daemon may drive it.
            return Err(Refusal::WrongMode { ns: ns.clone(), asked: "a saga step".into(), allowed_by: "stay_in_regions = false".into() });
        }
        let is_strong = |ns: &Namespace| match view.namespace(ns) {
            Some(spec) => Ok(spec.mode == Mode::Strong),
            None => Err(Refusal::NoSuchNamespace(ns.clone())),
        };
        Ok(match action {
            ApiAction::Put { ns, key, demand, value, content_type, ttl } if is_strong(&ns)? => SagaAct::Put {
                key: KeyName { namespace: ns, key },
                expect: expect_of(demand),
                bytes: value,
                content_type,
                ttl_micros: ttl.map(micros),
            },
            ApiAction::Delete { ns, key, demand } if is_strong(&ns)? => {
                SagaAct::Delete { key: KeyName { namespace: ns, key }, expect: expect_of(demand) }
            }
            other => SagaAct::Other(stored::encode_act(other)),
        })
    }
}

fn expect_of(demand: Option<KeyRequirement>) -> Expect {
    match demand {
        None => Expect::Anything,
        Some(KeyRequirement::Absent) => Expect::Absent,
        Some(KeyRequirement::Exists) => Expect::Present,
        Some(KeyRequirement::Version(version)) => {
            version.as_ref().and_then(revision_of).map_or(Expect::AnyOf(Vec::new()), Expect::Revision)
        }
    }
}

/// A saga as clients see it.
pub(super) fn view_of(id: SagaId, saga: &Saga) -> SagaView {
    SagaView {
        id: ApiSagaId(id.0),
        state: match saga.standing {
            SagaStanding::Doing => SagaState::Doing,
            SagaStanding::Undoing => SagaState::Undoing,
            SagaStanding::Done => SagaState::Done,
            SagaStanding::Undone => SagaState::Undone,
            SagaStanding::Failed => SagaState::Failed,
        },
        at: saga.under_way().map(|_| saga.at as usize),
        why: saga.turned.clone().or_else(|| saga.cancelled.clone()),
        began: saga.began,
        steps: saga.steps.iter().filter_map(step_view).collect(),
    }
}

fn step_view(step: &SagaStep) -> Option<StepView> {
    let act = to_api_action(&step.act)?;
    // Hide the implicit release of a lock, which the client did not specify.
    let undo = step.undo.as_ref().filter(|_| !matches!(act, ApiAction::Lock { .. })).and_then(to_api_action);
    Some(StepView {
        step: ApiStep { act, undo },
        state: match step.standing {
            StepStanding::Waiting => StepState::Waiting,
            StepStanding::Done => StepState::Done,
            StepStanding::Refused => StepState::Refused,
            StepStanding::Unsure => StepState::Unsure,
            StepStanding::Undone => StepState::Undone,
            StepStanding::Stuck => StepState::Stuck,
        },
        result: stored::decode_result(&step.result),
        why: step.why.clone(),
    })
}

/// Converts an action back for display. It omits the preconditions and TTLs of strong writes, which the API never reports.
fn to_api_action(act: &SagaAct) -> Option<ApiAction> {
    match act.clone() {
        SagaAct::Put { key: KeyName { namespace: ns, key }, bytes: value, content_type, .. } => {
            Some(ApiAction::Put { ns, key, demand: None, value, content_type, ttl: None })
        }
        SagaAct::Delete { key: KeyName { namespace: ns, key }, .. } => Some(ApiAction::Delete { ns, key, demand: None }),
        SagaAct::Other(act) => stored::decode_act(&act),
    }
}
