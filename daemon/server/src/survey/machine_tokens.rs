//! Lists and revokes the tokens in the members' node files, such as the admin token that `isochrone join` writes (M15).

use futures_util::future::join_all;
use isochrone_council::Member;
use isochrone_edge::OperatorRefusal;
use isochrone_ident::NodeId;
use serde_json::{Value, json};

use super::DaemonSurvey;
use super::messages::SurveyRequest;
use crate::process::tokens::MachineToken;

impl DaemonSurvey {
    pub(super) async fn list_machine_tokens(&self) -> Value {
        let of_member = |member: Member| async move {
            let response = self.request_from::<Vec<MachineToken>>(member.node, SurveyRequest::Tokens).await;
            let error = response.as_ref().err().map(ToString::to_string);
            json!({ "node": member.node.to_string(), "region": member.region, "tokens": response.ok(), "error": error })
        };
        json!({ "machines": join_all(self.sources.node.surveyed_members().into_iter().map(of_member)).await })
    }

    pub(super) async fn revoke_token_at(&self, node: NodeId, name: &str) -> Result<(), OperatorRefusal> {
        if !self.sources.node.surveyed_members().iter().any(|member| member.node == node) {
            return Err(OperatorRefusal::NotFound(format!("node {node} is not a member")));
        }
        match self.request_from::<Result<bool, String>>(node, SurveyRequest::RevokeToken { name: name.to_owned() }).await {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false)) => Err(OperatorRefusal::NotFound(format!("the node file of node {node} has no token named {name:?}"))),
            Ok(Err(error)) => {
                Err(OperatorRefusal::OutcomeUnknown(format!("the token is revoked only until that daemon restarts: {error}")))
            }
            Err(error) => Err(OperatorRefusal::OutcomeUnknown(format!("node {node} may still accept the token: {error}"))),
        }
    }
}
