//! Simulated clients. Each runs one operation at a time. After a failure it retries at any daemon with the same request id.

use std::collections::BTreeMap;

use bytes::Bytes;
use isochrone_ident::WallMicros;
use isochrone_quorum::{
    AcceptSent, Act, Change, Expect, Failure, Fence, Guard, KeyName, OperationId, Outcome, Proposal, ProposalKind, Refusal, RequestId,
    Revision, Token, Value, Verdict,
};

use crate::checker::history::{ClientOutcome, Record};
use crate::checker::linear::OPERATIONS_MAX;
use crate::checker::world::{ClientResult, DEADLINE, Event, HEAL, Rng, WINDOW, World, key};

const CLIENTS: usize = 3;
const TRIES_MAX: u32 = 5;

/// Where an attempt is: at a daemon (`Ok`), or being forwarded (`Err`), in which case it records whether an accept was sent.
type Location = Result<usize, AcceptSent>;

#[derive(Debug)]
struct ClientOperation {
    key: KeyName,
    want: ProposalKind,
    invoked: u64,
    tries: u32,
    /// Whether any attempt may have been applied.
    is_unknown: bool,
    /// The attempt in flight.
    attempt: Option<(OperationId, Location)>,
}

#[derive(Debug, Default)]
struct Client {
    current: Option<ClientOperation>,
    started: usize,
    /// The last revision that it saw of each key.
    seen: BTreeMap<KeyName, Revision>,
    is_finished: bool,
    /// The keys that it still has to read at the end.
    to_read: u64,
}

#[derive(Debug)]
pub(crate) struct Clients {
    clients: Vec<Client>,
    keys: u64,
    operations: usize,
    pause: u64,
    next_value: u64,
    next_token: u64,
    is_healed: bool,
}

impl Clients {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        let clients = (0..CLIENTS).map(|_| Client::default()).collect();
        let (keys, pause) = (1 + rng.below(3), rng.pick(&[10, 60, 200]));
        // With only one key, that key's history must hold all the operations.
        let operations = (OPERATIONS_MAX - 8) / CLIENTS;
        Self { clients, keys, operations: operations.min(14), pause, next_value: 0, next_token: 0, is_healed: false }
    }

    pub(crate) fn limit_operations(&mut self, each: usize) {
        self.operations = each;
    }

    pub(crate) fn count(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }

    pub(crate) fn heal(&mut self) {
        self.is_healed = true;
        self.clients[0].to_read = self.keys;
    }

    pub(crate) fn are_finished(&self) -> bool {
        self.clients.iter().all(|client| client.is_finished)
    }

    fn attempt(&mut self, operation: OperationId) -> Option<(usize, &mut ClientOperation)> {
        let mut all = self.clients.iter_mut().enumerate().filter_map(|(i, client)| Some((i, client.current.as_mut()?)));
        all.find(|(_, current)| current.attempt.is_some_and(|(attempt, _)| attempt == operation))
    }

    /// Returns where an attempt is, or `None` if it has ended.
    pub(crate) fn location_of(&mut self, operation: OperationId) -> Option<Location> {
        self.attempt(operation)?.1.attempt.map(|(_, place)| place)
    }

    pub(crate) fn in_transit(&mut self, operation: OperationId, left: AcceptSent) {
        if let Some((_, current)) = self.attempt(operation) {
            current.attempt = Some((operation, Err(left)));
        }
    }

    /// Records the arrival of a forwarded attempt. Returns its key, unless it has ended.
    pub(crate) fn arrives(&mut self, operation: OperationId, node: usize) -> Option<KeyName> {
        let (_, current) = self.attempt(operation)?;
        current.attempt = Some((operation, Ok(node)));
        Some(current.key.clone())
    }

    /// Returns the attempts in flight at a daemon.
    pub(crate) fn at(&self, node: usize) -> Vec<OperationId> {
        let attempt = self.clients.iter().filter_map(|client| client.current.as_ref()?.attempt);
        attempt.filter(|(_, place)| *place == Ok(node)).map(|(operation, _)| operation).collect()
    }
}

impl World {
    /// Wakes a client, which retries its operation or starts the next one.
    pub(crate) fn client_wakes(&mut self, client: usize) {
        if self.clients.clients[client].current.is_none() && !self.next_operation(client) {
            return;
        }
        let node = self.some_node();
        self.last_operation += 1;
        let operation = OperationId(self.last_operation);
        let Some(current) = self.clients.clients[client].current.as_mut() else { return };
        if current.attempt.is_some() {
            return;
        }
        current.tries += 1;
        current.attempt = Some((operation, Ok(node)));
        let (key, want, is_repeat) = (current.key.clone(), current.want.clone(), current.tries > 1);
        self.at(self.now + DEADLINE, Event::Deadline { operation });
        if self.nodes[node].is_up {
            let wish = Proposal { is_repeat, ..want.into() };
            self.submit(node, operation, key, wish);
        } else {
            self.client_result(operation, Err(Failure::NothingHappened(isochrone_quorum::FailureReason::NoQuorum)));
        }
    }

    /// Chooses a client's next operation. Returns false if it has none.
    fn next_operation(&mut self, client: usize) -> bool {
        let is_over = self.clients.clients[client].started >= self.clients.operations;
        let (key, want) = if is_over {
            if !self.clients.is_healed {
                self.at(HEAL, Event::Wake { client });
                return false;
            }
            // At the end, one client reads every key, and those reads must succeed.
            let Some(left) = self.clients.clients[client].to_read.checked_sub(1) else {
                self.clients.clients[client].is_finished = true;
                return false;
            };
            self.clients.clients[client].to_read = left;
            (key(left), ProposalKind::Read)
        } else {
            self.clients.clients[client].started += 1;
            let key = key(self.rng.below(self.clients.keys));
            let want = self.random_proposal_kind(client, &key);
            (key, want)
        };
        let current = ClientOperation { key, want, invoked: self.now, tries: 0, is_unknown: false, attempt: None };
        self.clients.clients[client].current = Some(current);
        true
    }

    fn random_proposal_kind(&mut self, client: usize, key: &KeyName) -> ProposalKind {
        match self.rng.below(100) {
            0..28 => ProposalKind::Read,
            28..36 => ProposalKind::ReadForUpdate,
            _ => ProposalKind::Change(self.some_change(client, key)),
        }
    }

    fn some_change(&mut self, client: usize, key: &KeyName) -> Change {
        let now = WallMicros(1_000_000 + self.now);
        let id = RequestId { nonce: u128::from(self.rng.next()), print: 0, until: WallMicros(now.0 + WINDOW) };
        let seen = self.clients.clients[client].seen.get(key).copied();
        let expect = match (self.rng.below(10), seen) {
            (0..2, Some(revision)) => Expect::Revision(revision),
            (2, Some(revision)) => Expect::AnyOf(vec![Revision(0), revision]),
            (3, Some(revision)) => Expect::NoneOf(vec![revision, Revision(0)]),
            (4, _) => Expect::Absent,
            (5, _) => Expect::Present,
            _ => Expect::Anything,
        };
        let fence = self.rng.chance(120).then(|| {
            let newest = self.clients.next_token + u64::from(self.rng.chance(500));
            self.clients.next_token = newest;
            let token = Token(newest.saturating_sub(self.rng.below(2)));
            Fence { guard: Guard(Bytes::from_static(b"lock")), token }
        });
        let act = if self.rng.chance(300) { Act::Delete } else { Act::Put(self.fresh_value()) };
        Change { id, expect, fence, act }
    }

    fn fresh_value(&mut self) -> Value {
        self.clients.next_value += 1;
        Value {
            bytes: Bytes::copy_from_slice(&self.clients.next_value.to_be_bytes()),
            content_type: None,
            expires: None,
            written: WallMicros(0),
        }
    }

    /// Handles the result of an attempt.
    pub(crate) fn client_result(&mut self, operation: OperationId, result: ClientResult) {
        let Some((client, current)) = self.clients.attempt(operation) else { return };
        current.attempt = None;
        let (tries, was_unknown) = (current.tries, current.is_unknown);
        let is_read = !matches!(current.want, ProposalKind::Change(_));
        match result {
            // This rejection says nothing about earlier attempts.
            Ok(Outcome::Written(Verdict::Refused(Refusal::TooOld))) => self.client_gives_up(client),
            Ok(outcome) => self.client_ends(client, ClientOutcome::Known(outcome)),
            Err(failure) => {
                current.is_unknown |= failure == Failure::OutcomeUnknown;
                let retry_per_mille = if was_unknown || failure == Failure::OutcomeUnknown { 800 } else { 500 };
                let is_last = self.clients.is_healed && is_read && self.clients.clients[client].started >= self.clients.operations;
                if is_last || tries < TRIES_MAX && self.rng.chance(retry_per_mille) {
                    let pause = if self.rng.chance(150) { self.rng.below(WINDOW) } else { self.rng.below(40) };
                    self.at(self.now + 1 + pause, Event::Wake { client });
                } else {
                    self.client_gives_up(client);
                }
            }
        }
    }

    /// Ends an operation for which no attempt succeeded. If any attempt had an unknown outcome, it may have been applied. Otherwise it must
    /// never be applied (Q10).
    fn client_gives_up(&mut self, client: usize) {
        let Some(current) = &self.clients.clients[client].current else { return };
        if current.is_unknown {
            return self.client_ends(client, ClientOutcome::Unknown);
        }
        if let ProposalKind::Change(change) = &current.want {
            self.must_not_apply.insert(change.id.nonce);
            if self.applied.contains(&change.id.nonce) {
                self.failure = Some(format!("a 503 was applied: {change:?}"));
            }
        }
        self.clients.clients[client].current = None;
        self.schedule_wake(client);
    }

    fn client_ends(&mut self, client: usize, ended: ClientOutcome) {
        let Some(current) = self.clients.clients[client].current.take() else { return };
        let completed = if ended == ClientOutcome::Unknown { u64::MAX } else { self.now };
        match &ended {
            ClientOutcome::Known(Outcome::Read(Some(envelope))) => self.record_revision(client, &current.key, envelope.revision),
            ClientOutcome::Known(Outcome::Written(Verdict::Applied { revision, .. })) => {
                self.record_revision(client, &current.key, *revision)
            }
            ClientOutcome::Known(Outcome::Written(Verdict::Refused(Refusal::BelowFloor(floor)))) => {
                self.clients.next_token = self.clients.next_token.max(floor + 1);
            }
            _ => {}
        }
        self.history.push(Record { key: current.key, want: current.want, invoked: current.invoked, completed, ended });
        self.schedule_wake(client);
    }

    fn record_revision(&mut self, client: usize, key: &KeyName, revision: Revision) {
        self.clients.clients[client].seen.insert(key.clone(), revision);
    }

    fn schedule_wake(&mut self, client: usize) {
        let pause = 1 + self.rng.below(self.clients.pause);
        self.at(self.now + pause, Event::Wake { client });
    }
}
