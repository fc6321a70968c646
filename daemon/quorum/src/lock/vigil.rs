//! L3: who wants a session to have ended watches it, by its own clock alone.

use std::collections::BTreeMap;

use isochrone_ident::WallMicros;

use super::{LockAct, LockOptions, Party, SessionAct, SessionId};
use crate::registers::{fresh_request, insist, read};
use crate::{Act, Change, Envelope, Expect, Failure, KeyName, Mutation, Registers, RequestId, Revision, Verdict, Want};

/// A session is read so often in its time to live by who waits for its lock: its silence counts from the first sight of its last renewal.
const SIGHTS: u64 = 8;

/// How a session was seen.
#[derive(Debug, Clone, Copy)]
struct SessionSight {
    /// Its revision; `None`: there was none.
    revision: Option<Revision>,
    /// From when on it is silent, by the clock that never jumps.
    since_micros: u64,
    /// When it was read last.
    seen_micros: u64,
    ttl_micros: u64,
}

/// What one watcher has seen of sessions.
#[derive(Debug, Default)]
pub(super) struct SessionVigil(BTreeMap<SessionId, SessionSight>);

impl SessionVigil {
    /// Looks after a party's session: sees it for the first time, or ends it where it has been silent for long enough. Whether it has ended.
    ///
    /// # Errors
    /// No quorum answered: look again.
    pub(super) async fn has_ended(&mut self, registers: &impl Registers, options: &LockOptions, party: &Party) -> Result<bool, Failure> {
        match self.0.get(&party.session).copied() {
            None => self.see(registers, options, party).await,
            Some(sight) if registers.elapsed_micros() < sight.ends_micros(options) => {
                let is_due = registers.elapsed_micros() >= sight.seen_micros.saturating_add(sight.ttl_micros / SIGHTS);
                if is_due { self.see(registers, options, party).await } else { Ok(false) }
            }
            Some(sight) => {
                self.0.remove(&party.session);
                match end(registers, options, party.session, sight.revision).await? {
                    Verdict::Applied { .. } | Verdict::NothingThere => Ok(true),
                    // It was renewed, perhaps for longer than before.
                    Verdict::Refused(_) => self.see(registers, options, party).await,
                }
            }
        }
    }

    async fn see(&mut self, registers: &impl Registers, options: &LockOptions, party: &Party) -> Result<bool, Failure> {
        let asked = registers.elapsed_micros();
        let held = read(registers, &party.session.register(), Want::Read).await?;
        let session = held.as_deref().and_then(Envelope::session);
        let has_begun = held.as_ref().is_some_and(|held| held.answered(begin_request(party.session, WallMicros(0))).is_some());
        if session.is_none() && has_begun {
            return Ok(true);
        }
        let ttl_micros = session.map_or(party.ttl_micros, |session| session.ttl_micros);
        let revision = session.and(held.as_deref()).map(|held| held.revision);
        let since_micros = match registers.last_renewal(party.session) {
            _ if options.breaks(Mutation::SilentSinceAsking) => asked,
            // It came by way of here, and nothing since: it has been silent from then on.
            Some((renewed, known_micros)) if Some(renewed) == revision => known_micros,
            _ => registers.elapsed_micros(),
        };
        let seen_before = self.0.get(&party.session).filter(|sight| sight.revision == revision).map(|sight| sight.since_micros);
        let accepted = held.as_deref().and_then(|held| registers.accepted_micros(&party.session.register(), held));
        let since_micros = seen_before.into_iter().chain(accepted).fold(since_micros, u64::min);
        self.0.insert(party.session, SessionSight { revision, since_micros, seen_micros: registers.elapsed_micros(), ttl_micros });
        Ok(false)
    }

    /// When the next of those sessions may be ended, by the clock that never jumps.
    pub(super) fn next_micros(&self, options: &LockOptions) -> Option<u64> {
        self.0.values().map(|sight| sight.ends_micros(options)).min()
    }
}

impl SessionSight {
    const fn ends_micros(&self, options: &LockOptions) -> u64 {
        self.since_micros.saturating_add(options.silent_micros(self.ttl_micros))
    }
}

/// The request by which a session begins.
pub(super) const fn begin_request(session: SessionId, until: WallMicros) -> RequestId {
    RequestId { nonce: session.0, print: 0, until }
}

/// Ends a session, if it is still as it was seen.
async fn end(registers: &impl Registers, options: &LockOptions, session: SessionId, seen: Option<Revision>) -> Result<Verdict, Failure> {
    let expect = seen.map_or(Expect::Absent, Expect::Revision);
    insist(registers, &session.register(), end_change(registers, options, session, expect), 0).await
}

pub(super) fn end_change(registers: &impl Registers, options: &LockOptions, session: SessionId, expect: Expect) -> Change {
    let begin = begin_request(session, WallMicros(registers.now().0.saturating_add(options.window_micros)));
    Change { id: fresh_request(registers), expect, fence: None, act: Act::Session(SessionAct::End { begin }) }
}

/// Takes those from a lock whose sessions have ended.
pub(super) async fn evict(registers: &impl Registers, lock: &KeyName, ended: &[SessionId]) -> Result<(), Failure> {
    for &session in ended {
        let act = Act::Lock(LockAct::Leave { session, ended: ended.to_vec(), forgo: None });
        let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
        insist(registers, lock, change, 0).await?;
    }
    Ok(())
}

/// Watches a party of a lock until its session has ended, and takes it from the lock then; but no longer than for so many renewals. Whether it is gone.
///
/// So a lock becomes free although nobody waits for it.
pub async fn evict_when_silent(registers: &impl Registers, options: &LockOptions, lock: &KeyName, party: &Party, renewals: u32) -> bool {
    let (mut vigil, mut seen) = (SessionVigil::default(), 0);
    loop {
        match vigil.has_ended(registers, options, party).await {
            Ok(true) => match evict(registers, lock, &[party.session]).await {
                Ok(()) => return true,
                Err(_) => registers.pause(options.look_micros).await,
            },
            Ok(false) if seen > renewals => return false,
            Ok(false) => {
                seen += 1;
                let next = vigil.next_micros(options).unwrap_or(0);
                registers.pause(next.saturating_sub(registers.elapsed_micros()).max(1)).await;
            }
            Err(_) => registers.pause(options.look_micros).await,
        }
    }
}
