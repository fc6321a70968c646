//! The state space for the model checker: acceptors, proposers, a mover, and messages that arrive in any order or never.
//!
//! A request may arrive at any time, but its response arrives immediately or never. That loses no behaviour. A delayed response would only
//! make the requester continue later, which delaying its own messages also models. An operation that completes earlier is more constrained
//! by linearizability.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Write};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Incarnation, Key, Namespace, NodeId, Slot, StoreId, WallMicros};
use isochrone_quorum::{
    Acceptor, AcceptorOptions, Act, Answer, Change, Configuration, Content, Effects, Expect, KeyName, Member, MoveOutput, Mover,
    MoverOptions, Mutation, OperationId, Outcome, Output, Proposal, ProposalKind, Proposer, ProposerId, ProposerOptions, Request,
    RequestId, TableHash, Tag, Timer, Value,
};
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use super::leases::{Holder, LeaseAction, LeaseBounds, LeaseMessage};
use crate::support::Disk;

const NOW: WallMicros = WallMicros(1_000_000);

/// A client's operation on the single key.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) enum Op {
    Put(u8),
    Get,
    GetForUpdate,
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) enum Ret {
    Stored,
    Seen(Option<u8>),
}

/// The sequential specification of the key.
#[derive(Debug, Clone, Default, PartialEq, Hash)]
pub(crate) struct Register(Option<u8>);

impl SequentialSpec for Register {
    type Op = Op;
    type Ret = Ret;

    fn invoke(&mut self, op: &Op) -> Ret {
        match op {
            Op::Put(value) => {
                self.0 = Some(*value);
                Ret::Stored
            }
            Op::Get | Op::GetForUpdate => Ret::Seen(self.0),
        }
    }
}

/// A component of a state, with its hash. States in which the component is equal share it.
#[derive(Debug)]
pub(crate) struct Hashed<T> {
    pub(crate) value: T,
    digest: u64,
}

impl<T: Debug> Hashed<T> {
    pub(super) fn new(value: T) -> Arc<Self> {
        let digest = digest(&value);
        Arc::new(Self { value, digest })
    }
}

/// Hashes a value's `Debug` output, which covers its whole state.
pub(super) fn digest(of: &impl Debug) -> u64 {
    struct Text(DefaultHasher);
    impl fmt::Write for Text {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.write(text.as_bytes());
            Ok(())
        }
    }
    let mut text = Text(DefaultHasher::new());
    write!(text, "{of:?}").expect("hashing cannot fail");
    text.0.finish()
}

/// An acceptor with a disk that syncs immediately. Crashes are tested in `checker`.
#[derive(Debug, Clone)]
pub(crate) struct Replica {
    pub(super) disk: Disk,
    pub(super) acceptor: Acceptor<Recipient>,
    pub(super) known: Arc<Configuration>,
    /// How often it has started with leases.
    pub(super) runs: u64,
}

impl Replica {
    /// Writes and syncs the rows. Returns the response, unless the request is parked.
    pub(super) fn sync(&mut self, effects: Effects<Recipient>) -> Option<Answer> {
        effects.rows.into_iter().for_each(|row| self.disk.apply(row));
        let synced = effects.place.map(|place| self.acceptor.synced(place)).unwrap_or_default();
        effects.answers.into_iter().chain(synced).map(|(_, answer)| answer).next()
    }
}

/// A client, and the proposer of its daemon.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    proposer: Proposer,
    /// How many of its script's operations it has begun.
    begun: usize,
    is_waiting: bool,
    /// The newest step and its timer.
    tag: Option<Tag>,
    timer: Option<Timer>,
    timeouts: usize,
}

/// A mover, with a proposer for its identity rounds.
#[derive(Debug, Clone)]
pub(crate) struct Driver {
    mover: Mover,
    proposer: Proposer,
}

/// The recipient of an acceptor's message.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Recipient {
    Requester(Requester),
    Holder,
}

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    Client(usize),
    Mover,
    /// The mover's proposer.
    IdentityRound,
}

/// A request in flight.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    to: usize,
    asker: Requester,
    request: Request,
}

#[derive(Debug, Clone)]
pub(crate) struct State {
    pub(super) replicas: Vec<Arc<Hashed<Replica>>>,
    clients: Vec<Arc<Hashed<Client>>>,
    driver: Option<Arc<Hashed<Driver>>>,
    pub(super) holder: Option<Arc<Hashed<Holder>>>,
    pub(super) council: Arc<Configuration>,
    /// Requests in flight, by hash. Each may arrive at any time, or never.
    network: BTreeMap<u64, Arc<Message>>,
    pub(super) lease_network: BTreeMap<u64, Arc<LeaseMessage>>,
    pub(super) history: LinearizabilityTester<usize, Register>,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, to: &mut H) {
        self.replicas.iter().for_each(|part| part.digest.hash(to));
        self.clients.iter().for_each(|part| part.digest.hash(to));
        self.driver.as_ref().map(|part| part.digest).hash(to);
        self.holder.as_ref().map(|part| part.digest).hash(to);
        self.council.phase.hash(to);
        self.network.keys().chain(self.lease_network.keys()).for_each(|message| message.hash(to));
        self.history.hash(to);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        let of = |state: &Self| {
            let mut hasher = DefaultHasher::new();
            state.hash(&mut hasher);
            hasher.finish()
        };
        of(self) == of(other)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// A client starts the next operation of its script.
    Invoke(usize),
    /// A request and its response both arrive.
    Deliver(u64),
    /// A request arrives, but its response is lost.
    LoseResponse(u64),
    /// A request is lost.
    LoseRequest(u64),
    /// The timer of a client's proposer fires.
    Timeout(usize),
    /// The council orders the move, and a mover starts.
    Move,
    Lease(LeaseAction),
}

/// The model's parameters: client scripts, replica sets and an optional planted bug.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    /// The sequence of operations of each client.
    pub(crate) scripts: Vec<Vec<Op>>,
    /// How many of the first client's operations have completed in the initial state, through the first two acceptors. Their requests to
    /// the other acceptors are still in flight.
    pub(crate) completed: usize,
    /// The maximum number of timeouts per client.
    pub(crate) timeouts: usize,
    /// The replica set, and the one that it moves to.
    pub(crate) first: Vec<usize>,
    pub(crate) then: Option<Vec<usize>>,
    /// With these, a daemon holds a read lease of the key.
    pub(crate) leases: Option<LeaseBounds>,
    pub(crate) mutation: Option<Mutation>,
}

fn slot() -> Slot {
    Slot::of_hash(77)
}

pub(super) fn key() -> KeyName {
    KeyName { namespace: Namespace::new("strong").expect("a name"), key: Key::new(Bytes::from_static(b"k")).expect("a key") }
}

pub(super) fn member(index: usize) -> Member {
    Member { node: NodeId(index as u128 + 1), store: StoreId(index as u128 + 1) }
}

impl Cluster {
    /// Returns the initial state.
    pub(crate) fn initial_state(&self) -> State {
        let first = Arc::new(Configuration::first(slot(), TableHash(1), self.first.iter().copied().map(member)));
        let replicas = self.first.iter().chain(self.then.iter().flatten()).max().map_or(0, |last| last + 1);
        let replica = |index| {
            let acceptor = Acceptor::new(member(index), AcceptorOptions { mutation: self.mutation, ..AcceptorOptions::default() });
            Hashed::new(Replica { disk: Disk::default(), acceptor, known: Arc::clone(&first), runs: 0 })
        };
        let client = |index| {
            let proposer = self.proposer(index, &first);
            Hashed::new(Client { proposer, begun: 0, is_waiting: false, tag: None, timer: None, timeouts: 0 })
        };
        let state = State {
            replicas: (0..replicas).map(replica).collect(),
            clients: (0..self.scripts.len()).map(client).collect(),
            driver: None,
            holder: None,
            council: first,
            lease_network: BTreeMap::new(),
            network: BTreeMap::new(),
            history: LinearizabilityTester::new(Register::default()),
        };
        self.settle(state)
    }

    fn settle(&self, state: State) -> State {
        let mut step = Step { cluster: self, state };
        for _ in 0..self.completed {
            step.invoke_next(0);
            let near = |(&digest, message): (&u64, &Arc<Message>)| (message.to < 2).then_some(digest);
            while let Some(message) = step.state.network.iter().find_map(near) {
                let _ = step.deliver(message, true);
            }
        }
        if let Some(bounds) = self.leases {
            step.start_leases(bounds);
        }
        step.state
    }

    fn proposer(&self, index: usize, configuration: &Arc<Configuration>) -> Proposer {
        let me = ProposerId { node: NodeId(index as u128 + 1), incarnation: Incarnation(1) };
        let options = ProposerOptions { hand_over_after: 0, round_trip_micros: 0, mutation: self.mutation, ..ProposerOptions::default() };
        let mut proposer = Proposer::new(me, options, 0);
        proposer.configure(NOW, Arc::clone(configuration));
        proposer
    }

    /// Appends the actions that are enabled in `state`.
    pub(crate) fn possible(&self, state: &State, actions: &mut Vec<Action>) {
        for (index, client) in state.clients.iter().enumerate() {
            let client = &client.value;
            if !client.is_waiting && client.begun < self.scripts[index].len() {
                actions.push(Action::Invoke(index));
            }
            if client.is_waiting && client.timer.is_some() && client.timeouts < self.timeouts {
                actions.push(Action::Timeout(index));
            }
        }
        for (&digest, message) in &state.network {
            match message.asker {
                Requester::Client(_) => {
                    if state.is_awaited(message) {
                        actions.push(Action::Deliver(digest));
                    }
                    // A read whose response is lost has no effect.
                    if !message.request.ask.is_read_only() {
                        actions.push(Action::LoseResponse(digest));
                    }
                }
                Requester::Mover | Requester::IdentityRound if state.is_next_of_move(digest) => {
                    actions.extend([Action::Deliver(digest), Action::LoseRequest(digest)]);
                }
                Requester::Mover | Requester::IdentityRound => {}
            }
        }
        if self.then.is_some() && state.driver.is_none() {
            actions.push(Action::Move);
        }
        actions.extend(state.lease_actions().into_iter().map(Action::Lease));
    }

    /// Returns the state after `action`.
    pub(crate) fn after(&self, state: &State, action: &Action) -> Option<State> {
        let mut next = Step { cluster: self, state: state.clone() };
        match *action {
            Action::Invoke(client) => next.invoke_next(client),
            Action::Timeout(client) => next.timeout(client),
            Action::Deliver(message) => next.deliver(message, true)?,
            Action::LoseResponse(message) => next.deliver(message, false)?,
            Action::LoseRequest(message) => drop(next.state.network.remove(&message)?),
            Action::Move => next.begin_move(),
            Action::Lease(ref action) => next.lease_action(action)?,
        }
        Some(next.state)
    }

    /// Whether all clients have finished their scripts and the move is complete.
    pub(crate) fn is_over(&self, state: &State) -> bool {
        let are_done =
            state.clients.iter().zip(&self.scripts).all(|(client, script)| !client.value.is_waiting && client.value.begun == script.len());
        are_done && (self.then.is_none() || state.council.phase.0 == 2)
    }
}

impl State {
    pub(crate) fn is_linearizable(&self) -> bool {
        self.history.is_consistent() && self.is_leased_read_linearizable()
    }

    /// A move's messages arrive in one fixed order or not at all. Only their interleaving with client steps matters.
    fn is_next_of_move(&self, message: u64) -> bool {
        let mut of_move = self.network.iter().filter(|(_, message)| !matches!(message.asker, Requester::Client(_)));
        of_move.next().is_some_and(|(first, _)| *first == message)
    }

    /// Whether the response would be used. A proposer ignores responses to its earlier steps.
    fn is_awaited(&self, message: &Message) -> bool {
        match message.asker {
            Requester::Client(index) => self.clients[index].value.tag == Some(message.request.tag),
            Requester::Mover | Requester::IdentityRound => true,
        }
    }
}

/// A state that is being changed.
pub(super) struct Step<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) state: State,
}

impl Step<'_> {
    fn invoke_next(&mut self, index: usize) {
        let mut client = self.state.clients[index].value.clone();
        let op = self.cluster.scripts[index][client.begun].clone();
        client.begun += 1;
        client.is_waiting = true;
        let operation = OperationId(client.begun as u64);
        let want = proposal_kind(&op, index, client.begun);
        let _ = self.state.history.on_invoke(index, op);
        let outputs = client.proposer.submit(NOW, operation, slot(), key(), want.into());
        self.client_outputs(index, client, outputs);
    }

    fn timeout(&mut self, index: usize) {
        let mut client = self.state.clients[index].value.clone();
        client.timeouts += 1;
        let outputs = client.timer.take().map(|timer| client.proposer.timer(NOW, timer)).unwrap_or_default();
        self.client_outputs(index, client, outputs);
    }

    fn deliver(&mut self, message: u64, is_answered: bool) -> Option<()> {
        let message = self.state.network.remove(&message)?;
        let Some(answer) = self.request(&message) else { return Some(()) };
        match message.asker {
            _ if !is_answered => {}
            Requester::Mover => self.mover(|driver| driver.mover.answer(answer)),
            Requester::IdentityRound => self.identity_round(|proposer| proposer.answer(NOW, answer)),
            Requester::Client(index) => {
                let mut client = self.state.clients[index].value.clone();
                let outputs = client.proposer.answer(NOW, answer);
                self.client_outputs(index, client, outputs);
            }
        }
        Some(())
    }

    /// Returns an acceptor's response, unless it parks the request. If the request is from a later phase, the acceptor first gets that
    /// configuration from the council (Q4).
    fn request(&mut self, message: &Message) -> Option<Answer> {
        let mut replica = self.state.replicas[message.to].value.clone();
        let recipient = Recipient::Requester(message.asker);
        let mut effects = replica.acceptor.take(&replica.disk, Some(&replica.known), recipient, message.request.clone());
        if let Some((recipient, request)) = effects.unlearned.take() {
            replica.known = Arc::clone(&self.state.council);
            effects = replica.acceptor.take(&replica.disk, Some(&replica.known), recipient, request);
        }
        let answer = replica.sync(effects);
        self.poll_acceptor(message.to, replica, self.true_micros());
        answer
    }

    pub(super) fn send(&mut self, to: Member, asker: Requester, request: Request) {
        let message = Message { to: (to.node.0 - 1) as usize, asker, request };
        self.state.network.insert(digest(&message), Arc::new(message));
    }

    fn client_outputs(&mut self, index: usize, mut client: Client, mut outputs: Vec<Output>) {
        while !outputs.is_empty() {
            let mut more = Vec::new();
            for output in outputs {
                match output {
                    Output::Send { to, request } => {
                        client.tag = Some(request.tag);
                        self.send(to, Requester::Client(index), request);
                    }
                    Output::After { timer, .. } => client.timer = Some(timer),
                    Output::Done { result, .. } => {
                        (client.is_waiting, client.tag, client.timer) = (false, None, None);
                        let returned = result.map(returned).expect("operations are never cancelled");
                        let _ = self.state.history.on_return(index, returned);
                    }
                    Output::Learn(_) => more.extend(client.proposer.configure(NOW, Arc::clone(&self.state.council))),
                    Output::HandOver { .. } | Output::Beaten { .. } | Output::Acquired { .. } => {}
                }
            }
            outputs = more;
        }
        self.state.clients[index] = Hashed::new(client);
        let state = &self.state;
        let is_obsolete = |message: &Message| message.request.ask.is_read_only() && !state.is_awaited(message);
        let obsolete: Vec<u64> = state.network.iter().filter(|(_, message)| is_obsolete(message)).map(|(&digest, _)| digest).collect();
        obsolete.iter().for_each(|digest| drop(self.state.network.remove(digest)));
    }

    fn begin_move(&mut self) {
        let then = self.cluster.then.iter().flatten().copied().map(member);
        let Ok(joint) = self.state.council.begin(TableHash(2), then) else { return };
        self.state.council = Arc::new(joint);
        let options = MoverOptions { mutation: self.cluster.mutation, ..MoverOptions::default() };
        let mover = Mover::new(1, options, Arc::clone(&self.state.council));
        let proposer = self.cluster.proposer(self.cluster.scripts.len(), &self.state.council);
        self.state.driver = Some(Hashed::new(Driver { mover, proposer }));
        self.mover(|driver| driver.mover.start());
    }

    fn mover(&mut self, step: impl FnOnce(&mut Driver) -> Vec<MoveOutput>) {
        let Some(mut driver) = self.state.driver.as_ref().map(|driver| driver.value.clone()) else { return };
        let outputs = step(&mut driver);
        let mut identifying = Vec::new();
        for output in outputs {
            match output {
                MoveOutput::Send { to, request } => self.send(to, Requester::Mover, request),
                MoveOutput::Identify(key) => {
                    let wish = Proposal { handed_over: true, ..ProposalKind::ReadForUpdate.into() };
                    identifying.extend(driver.proposer.submit(NOW, OperationId(1), slot(), key, wish));
                }
                MoveOutput::Certified => self.certified(),
                MoveOutput::After { .. } | MoveOutput::Superseded => {}
            }
        }
        self.state.driver = Some(Hashed::new(driver));
        self.identity_round_outputs(identifying);
    }

    fn certified(&mut self) {
        if let Ok(stable) = self.state.council.complete() {
            self.state.council = Arc::new(stable);
        }
        // Copies that are still in flight count as lost.
        self.state.network.retain(|_, message| matches!(message.asker, Requester::Client(_)));
    }

    fn identity_round(&mut self, step: impl FnOnce(&mut Proposer) -> Vec<Output>) {
        let Some(mut driver) = self.state.driver.as_ref().map(|driver| driver.value.clone()) else { return };
        let outputs = step(&mut driver.proposer);
        self.state.driver = Some(Hashed::new(driver));
        self.identity_round_outputs(outputs);
    }

    fn identity_round_outputs(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Send { to, request } => self.send(to, Requester::IdentityRound, request),
                Output::Done { result, .. } => self.mover(|driver| driver.mover.identified(&key(), result.is_ok())),
                _ => {}
            }
        }
    }
}

fn proposal_kind(op: &Op, client: usize, number: usize) -> ProposalKind {
    match op {
        Op::Get => ProposalKind::Read,
        Op::GetForUpdate => ProposalKind::ReadForUpdate,
        Op::Put(value) => {
            let id = RequestId { nonce: (client * 100 + number) as u128, print: 0, until: WallMicros(NOW.0 + 1) };
            let value = Value { bytes: Bytes::copy_from_slice(&[*value]), content_type: None, expires: None, written: NOW };
            ProposalKind::Change(Change { id, expect: Expect::Anything, fence: None, act: Act::Put(value) })
        }
    }
}

fn returned(outcome: Outcome) -> Ret {
    match outcome {
        Outcome::Written(_) => Ret::Stored,
        Outcome::Read(envelope) => Ret::Seen(envelope.and_then(|envelope| match &envelope.content {
            Content::Live(value) => value.bytes.first().copied(),
            _ => None,
        })),
    }
}
