//! Session tokens (E9): checks this node against a request's token, and builds the token for the response. The rules are in the session
//! module of `isochrone_replica`.
//!
//! The empty token is encoded once, so returning it for a hot key costs only a reference count increment.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use isochrone_command::Refusal;
use isochrone_ident::{Hlc, lock};
use isochrone_replica::{BadToken, Causes, ClusterTag, MissingWrites, Record, Session};
use tokio::time::Instant;

use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::options::Mutation;

/// The retry delay suggested to a client after waiting for its session timed out.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Decodes and encodes session tokens, and waits for the writes that a session has seen.
pub(crate) struct SessionTokens {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
}

impl SessionTokens {
    /// Decodes a request's token. Without a token, returns a new session.
    pub(crate) fn session_of(&self, token: Option<&str>) -> Result<Session, Refusal> {
        let Some(token) = token else { return Ok(Session::default()) };
        let (tag, ahead_ms_max) = (ClusterTag::of(&self.local.cluster), self.local.options.clock.ahead_ms_max);
        let session = Session::decode(token, tag, self.local.now(), ahead_ms_max).or_else(|bad| match bad {
            // A timestamp that this node issued while its clock was ahead is not forged.
            BadToken::FromTheFuture { .. } => {
                Session::decode(token, tag, self.local.now().max(self.local.stamps.last().wall()), ahead_ms_max)
            }
            other => Err(other),
        });
        let mut session = session.map_err(|bad| {
            let reason = match bad {
                BadToken::Malformed => "malformed",
                BadToken::OtherCluster => "other_cluster",
                BadToken::FromTheFuture { .. } => "future",
            };
            metrics::counter!("isochrone_node_session_tokens_refused_total", "reason" => reason).increment(1);
            Refusal::SessionTokenInvalid { detail: Cow::Owned(bad.to_string()) }
        })?;
        let known = if self.local.options.has_planted_bug(Mutation::IgnoreRemovals) { u64::MAX } else { self.local.view.load().removals };
        session.check_removals(known, || Hlc::at(self.local.now()));
        Ok(session)
    }

    /// Returns what this node is missing of the writes that the session has seen, and makes sure that it will hear about them.
    pub(crate) fn lacks(&self, session: &Session) -> Option<MissingWrites> {
        if session.is_empty() || self.local.options.has_planted_bug(Mutation::NoSessionWait) {
            return None;
        }
        let lack = session.lacks(&lock(&self.watermarks.horizon), self.local.id())?;
        self.watermarks.request_heartbeats(lack.node);
        Some(lack)
    }

    /// Waits until this node has every write that the session has seen, for at most `limits.session_wait`.
    pub(crate) async fn catch_up(&self, session: &Session, deadline: Instant) -> Result<(), MissingWrites> {
        let (mut heard, began) = (self.watermarks.heard.subscribe(), Instant::now());
        let until = deadline.min(began + self.local.options.session_wait);
        let Some(mut lack) = self.lacks(session) else { return Ok(()) };
        while let Ok(Ok(())) = tokio::time::timeout_at(until, heard.changed()).await {
            match self.lacks(session) {
                Some(still) => lack = still,
                None => {
                    metrics::histogram!("isochrone_node_session_wait_seconds").record(began.elapsed().as_secs_f64());
                    return Ok(());
                }
            }
        }
        metrics::counter!("isochrone_node_session_not_caught_up_total").increment(1);
        Err(lack)
    }

    /// The error for a session that this node could not catch up with.
    ///
    /// If the session has seen a daemon that the council never knew, its token comes from an earlier cluster, and retrying cannot help.
    /// That is reported only when every member is reachable, because a partitioned node does not know new members either.
    pub(crate) fn behind(&self, lack: &MissingWrites, others: &str) -> Refusal {
        let view = self.local.view.load();
        let is_known = view.members.contains_key(&lack.node) || view.removed.contains(&lack.node);
        if is_known || !self.local.others().into_iter().all(|member| self.local.mesh.is_connected(member)) {
            return not_caught_up(&lack.to_string(), others);
        }
        metrics::counter!("isochrone_node_session_tokens_refused_total", "reason" => "former_cluster").increment(1);
        Refusal::SessionTokenInvalid {
            detail: Cow::Owned(format!("it belongs to another cluster: node {} was never a member of this one", lack.node)),
        }
    }

    /// The causal dependencies of a write in this session. They are stored in its record, and other sessions inherit them.
    pub(crate) fn causes(&self, session: &Session) -> Option<Arc<Causes>> {
        if session.is_empty() {
            return None;
        }
        let causes = Causes::of(session, self.watermarks.stable());
        (!causes.is_empty()).then(|| Arc::new(causes))
    }

    /// The token for a response: what the session has seen, minus what is stable everywhere.
    pub(crate) fn token(&self, mut session: Session) -> Arc<str> {
        session.prune(self.watermarks.stable());
        // Loaded after the stable time, so that it counts every removal that let that time advance.
        let view = self.local.view.load();
        if session.is_empty() && session.strong() == Hlc::ZERO {
            return Arc::clone(&view.empty_token);
        }
        session.with_removals(view.removals).encode(ClusterTag::of(&self.local.cluster)).into()
    }

    /// Whether this value and its dependencies are all stable, so that a token need not mention them.
    fn is_settled(&self, record: &Record) -> bool {
        let stable = self.watermarks.stable();
        let has_settled_causes = record.causes.as_ref().is_none_or(|causes| causes.latest() <= stable);
        record.as_typed().is_none() && record.version.hlc <= stable && has_settled_causes
    }

    /// The token for a response that returns `record`, or reports that the key is absent.
    pub(crate) fn token_of(&self, mut session: Session, record: Option<&Record>) -> Arc<str> {
        if session.is_empty() && session.strong() == Hlc::ZERO && record.is_none_or(|record| self.is_settled(record)) {
            return Arc::clone(&self.local.view.load().empty_token);
        }
        match record.map(|record| (record, record.as_typed())) {
            Some((_, Some(typed))) => typed.seen().for_each(|(node, latest)| session.note(node, latest)),
            Some((record, None)) => session.note(record.version.node, record.version.hlc),
            None => {}
        }
        let causes = record.and_then(|record| record.causes.as_ref()).filter(|causes| causes.latest() > self.watermarks.stable());
        if let Some(causes) = causes
            && !self.local.options.has_planted_bug(Mutation::ForgetCauses)
        {
            session.note_causes(causes);
        }
        self.token(session)
    }

    /// Merges two tokens into one that covers what either has seen.
    pub(crate) fn join_tokens(&self, held: &Arc<str>, newer: &Arc<str>) -> Arc<str> {
        let (Ok(mut held), Ok(newer)) = (self.session_of(Some(held)), self.session_of(Some(newer))) else { return Arc::clone(newer) };
        held.join(&newer);
        self.token(held)
    }
}

/// A 503: neither this node nor any replica that responded has the writes that the session has seen.
pub(crate) fn not_caught_up(lack: &str, others: &str) -> Refusal {
    Refusal::SessionNotCaughtUp { detail: Cow::Owned(format!("{lack}; {others}")), retry_after: RETRY_AFTER }
}
