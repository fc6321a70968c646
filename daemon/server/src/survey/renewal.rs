//! Monitors automatic certificate renewal, so that a failure is reported long before a certificate expires.
//!
//! Each daemon checks whether it can sign, and publishes the result in its summary. From the briefs, each daemon counts the cluster's
//! signers.

use std::sync::Arc;

use isochrone_ident::lock;
use isochrone_node::SigningState;
use metrics::{describe_gauge, gauge};
use tokio::time::{Instant, sleep, timeout};

use super::DaemonSurvey;

/// Renewal is overdue once it has been due for this many `lifecycle.renew_check` intervals.
const ATTEMPTS_BEFORE_OVERDUE: u32 = 3;

const DELEGATED: &str = "isochrone_certificate_renewal_delegated";
const SIGNERS: &str = "isochrone_certificate_renewal_signers";
const FAILING: &str = "isochrone_certificate_renewal_failing";

const OVERDUE: &str = "the peer certificate is past half of its lifetime and was not renewed: `isochrone certs renew` prints the reason";

/// The result of this daemon's last check.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RenewalCheck {
    pub(super) signing: SigningState,
    /// When a check first found the certificate due for automatic renewal.
    due_since: Option<Instant>,
}

/// The signing states of several members.
pub struct MemberSigners(pub Vec<SigningState>);

impl MemberSigners {
    /// The number of members in that state.
    pub fn count(&self, state: SigningState) -> usize {
        self.0.iter().filter(|known| **known == state).count()
    }

    /// Why none of them can sign, and what to do. `None` if one can, or might: it has not checked yet, or has not seen the delegation.
    pub fn fault(&self) -> Option<&'static str> {
        let is_any = |state| self.0.contains(&state);
        if self.0.is_empty() || [SigningState::Signer, SigningState::Unknown, SigningState::NotDelegated].into_iter().any(is_any) {
            return None;
        }
        Some(if is_any(SigningState::IssuerExpiring) {
            "certificates cannot be renewed, because the CA would expire before them: create a new CA and run `isochrone certs delegate`"
        } else if is_any(SigningState::UntrustedIssuer) {
            "certificates cannot be renewed, because the issuer's CA is not in `peer.ca`: run `isochrone certs delegate` \
             with the current CA"
        } else {
            "no reachable member can renew certificates: copy the seal.key of `isochrone certs delegate` beside the peer key of two members"
        })
    }
}

/// Describes this module's metrics to the installed recorder.
pub(crate) fn describe() {
    describe_gauge!(DELEGATED, "1 if certificate renewal is delegated to the cluster");
    describe_gauge!(SIGNERS, "Reachable members that can sign renewed certificates");
    describe_gauge!(FAILING, "1 if renewal is delegated, and no reachable member can sign or this daemon's certificate is overdue");
}

impl DaemonSurvey {
    /// Checks at every `lifecycle.renew_check`, and more often until the first check has succeeded.
    pub(super) async fn monitor_renewal(self: Arc<Self>) {
        let settings = &self.sources.settings;
        loop {
            self.check_renewal().await;
            let is_known = lock(&self.renewal).signing != SigningState::Unknown;
            sleep(if is_known { settings.lifecycle.renew_check } else { settings.survey.interval }.duration()).await;
        }
    }

    /// Updates the stored result. Without a quorum, the last one stays.
    pub(super) async fn check_renewal(&self) {
        let node = &self.sources.node;
        if !node.is_ready() {
            return;
        }
        let signing = timeout(self.sources.settings.survey.timeout.duration() / 2, node.signing_state()).await.unwrap_or_default();
        if signing != SigningState::Unknown {
            let is_due = signing != SigningState::NotDelegated && self.is_past_half_life();
            let mut check = lock(&self.renewal);
            *check = RenewalCheck { signing, due_since: is_due.then(|| check.due_since.unwrap_or_else(Instant::now)) };
        }
    }

    fn is_past_half_life(&self) -> bool {
        let (not_before, not_after) = self.sources.node.mesh().certificate_validity();
        ((self.sources.wall)().millis() / 1000).cast_signed() >= not_before.midpoint(not_after)
    }

    /// Whether this daemon's own certificate should have been renewed by now.
    pub(super) fn is_renewal_overdue(&self) -> bool {
        let grace = self.sources.settings.lifecycle.renew_check.duration() * ATTEMPTS_BEFORE_OVERDUE;
        lock(&self.renewal).due_since.is_some_and(|since| since.elapsed() > grace) && self.is_past_half_life()
    }

    fn reachable_signers(&self) -> MemberSigners {
        let node = &self.sources.node;
        let (me, own) = (node.mesh().me().identity.node, lock(&self.renewal).signing);
        let reachable =
            node.surveyed_members().into_iter().map(|member| member.node).filter(|&member| member != me && node.reaches(member));
        let reported = reachable.map(|member| lock(&self.summaries).get(&member).map(|summary| summary.signing).unwrap_or_default());
        MemberSigners(reported.chain([own]).collect())
    }

    /// Why automatic renewal does not work for this daemon, and what to do.
    pub(super) fn renewal_fault(&self) -> Option<&'static str> {
        self.reachable_signers().fault().or_else(|| self.is_renewal_overdue().then_some(OVERDUE))
    }

    pub(super) fn record_renewal_metrics(&self) {
        let signing = lock(&self.renewal).signing;
        if signing != SigningState::Unknown {
            gauge!(DELEGATED).set(u8::from(signing != SigningState::NotDelegated));
            gauge!(SIGNERS).set(self.reachable_signers().count(SigningState::Signer) as f64);
            gauge!(FAILING).set(u8::from(self.renewal_fault().is_some()));
        }
    }
}
