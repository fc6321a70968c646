//! The Paxos acceptor (Q3 to Q6, Q14, Q16, Q18). Given a request and the state on disk, it returns rows to write and responses to send once
//! those rows are synced.
//!
//! ```text
//!   request, configuration, View ──> take ──> rows ──> disk (group commit) ──> synced(sequence) ──> responses
//!                                      └────> responses that depend on no unsynced row, immediately
//! ```

mod leases;
mod requests;
mod rows;
mod slots;

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::Slot;

use rows::{PageBounds, StagedRows};
pub use rows::{Row, SlotState, View, WriteSequence};

use crate::read_lease::LeaseTable;
use crate::{AcceptorResponse, Answer, Configuration, Member, Mutation, Nack, Phase, Request, SlotTables, TableHash, Why};

/// Limits of an acceptor.
#[derive(Debug, Clone, Copy)]
pub struct AcceptorOptions {
    /// The maximum number of keys in one page of a listing. At least 1.
    pub page_keys: usize,
    /// The approximate maximum size of one page, in bytes. A larger key gets a page of its own.
    pub page_bytes: usize,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for AcceptorOptions {
    fn default() -> Self {
        Self { page_keys: 256, page_bytes: 1 << 20, mutation: None }
    }
}

/// The result of handling a request. `T` is the caller's address for the response.
#[derive(Debug)]
pub struct Effects<T> {
    /// Rows to write in this order, after all rows returned earlier.
    pub rows: Vec<Row>,
    /// The sequence number of those rows, to pass to [`Acceptor::synced`]. `None` if there are no rows.
    pub place: Option<WriteSequence>,
    /// Responses that may be sent immediately.
    pub answers: Vec<(T, Answer)>,
    /// A request for a phase that the caller does not know yet. The caller fetches the slot's configuration from the council and resubmits
    /// the request (Q4).
    pub unlearned: Option<(T, Request)>,
}

/// The acceptor of one store. It keeps only unsynced state in memory, and reads the rest through a [`View`] on every request.
///
/// State that is reported before it is durable could be lost after others have relied on it (Q3). A response is therefore held until the
/// disk has synced every row that it depends on, including rows of earlier requests.
///
/// If the caller has no capacity for a request (a full disk, a long queue), it must drop the request *before* calling [`Acceptor::take`].
/// That is equivalent to message loss. After the call the rows must be written, because later requests have seen them.
#[derive(Debug, Clone)]
pub struct Acceptor<T> {
    me: Member,
    options: AcceptorOptions,
    staged: StagedRows,
    last: WriteSequence,
    held: BTreeMap<WriteSequence, Vec<(T, Answer)>>,
    held_count: usize,
    /// The tables of the adopted phase, for the slots that have several. They only save reads at the next phase.
    adopted: BTreeMap<Slot, Arc<SlotTables>>,
    /// `None` unless some namespace has read leases.
    leases: Option<Box<LeaseTable<T>>>,
}

/// The decision on a request: rows to write, and the response to send once they are durable.
struct AcceptorDecision {
    rows: Vec<Row>,
    response: AcceptorResponse,
    /// For planted bugs only: the rows are kept in memory and never written.
    is_volatile: bool,
}

impl AcceptorDecision {
    fn unchanged(response: AcceptorResponse) -> Self {
        Self { rows: Vec::new(), response, is_volatile: false }
    }

    fn after(rows: Vec<Row>, response: AcceptorResponse) -> Self {
        Self { rows, response, is_volatile: false }
    }
}

impl<T> Acceptor<T> {
    /// Creates the acceptor of a member's store at startup.
    #[must_use]
    pub fn new(me: Member, options: AcceptorOptions) -> Self {
        Self {
            me,
            options,
            staged: StagedRows::default(),
            last: WriteSequence::default(),
            held: BTreeMap::new(),
            held_count: 0,
            adopted: BTreeMap::new(),
            leases: None,
        }
    }

    /// [`Acceptor::handle`] for a slot with one table.
    pub fn take(&mut self, view: &impl View, known: Option<&Configuration>, to: T, request: Request) -> Effects<T> {
        self.handle(view, known.map(only_table).as_ref(), to, request)
    }

    /// Handles a request. `known` has the newest configurations of its slot that this daemon has from the council. If they are newer than
    /// the slot's phase, they are adopted first (Q4).
    pub fn handle(&mut self, view: &impl View, known: Option<&Arc<SlotTables>>, to: T, request: Request) -> Effects<T> {
        let slot = request.scope.slot;
        let mine = self.staged.slot(view, slot);
        let needed = mine.map_or(request.scope.phase, |mine| mine.phase.max(request.scope.phase));
        let Some(known) = known.filter(|known| known.phase() >= needed) else {
            return Effects { rows: Vec::new(), place: None, answers: Vec::new(), unlearned: Some((to, request)) };
        };
        let (mut rows, state) = self.adopt_rows(view, mine, known);
        let adopted = self.write(&rows, false);
        let decision = self.decide(view, known, state, &request);
        if self.leases.is_some()
            && let Some(blocker) = self.lease_blocker(view, &request, &decision)
            && let Some(table) = &mut self.leases
        {
            table.park(blocker, to, request);
            return Effects { place: adopted, rows, answers: Vec::new(), unlearned: None };
        }
        let own = self.write(&decision.rows, decision.is_volatile);
        let seen = if decision.is_volatile { None } else { self.staged.unsynced(slot, request.ask.key()) };
        if !decision.is_volatile {
            rows.extend(decision.rows);
        }
        let response = Answer { from: self.me, tag: request.tag, told: decision.response };
        let answers = self.hold(seen, to, response);
        Effects { place: own.or(adopted), rows, answers, unlearned: None }
    }

    /// Returns a slot's phase, including unsynced changes, or `None` if this store has never seen the slot.
    #[must_use]
    pub fn phase(&self, view: &impl View, slot: Slot) -> Option<Phase> {
        self.staged.slot(view, slot).map(|state| state.phase)
    }

    /// Holds a response until `until` is synced, or returns it if it need not wait.
    fn hold(&mut self, until: Option<WriteSequence>, to: T, response: Answer) -> Vec<(T, Answer)> {
        let Some(until) = until else { return vec![(to, response)] };
        self.held.entry(until).or_default().push((to, response));
        self.held_count += 1;
        Vec::new()
    }

    /// [`Acceptor::adopt_tables`] for a slot with one table.
    pub fn adopt(&mut self, view: &impl View, known: &Configuration) -> Effects<T> {
        self.adopt_tables(view, &only_table(known))
    }

    /// Adopts a slot's configurations from the council without a request (Q4, Q14h). A replica that left a table deletes its keys. Does
    /// nothing if they are already adopted.
    pub fn adopt_tables(&mut self, view: &impl View, known: &Arc<SlotTables>) -> Effects<T> {
        let (rows, _) = self.adopt_rows(view, self.staged.slot(view, known.default_table().slot), known);
        let sequence = self.write(&rows, false);
        Effects { rows, place: sequence, answers: Vec::new(), unlearned: None }
    }

    /// Reports that the disk has synced everything up to `through`. Returns the responses that may be sent as a result.
    pub fn synced(&mut self, through: WriteSequence) -> Vec<(T, Answer)> {
        self.staged.synced(through);
        let mut responses = Vec::new();
        while self.held.first_key_value().is_some_and(|(sequence, _)| *sequence <= through) {
            responses.extend(self.held.pop_first().into_iter().flat_map(|(_, responses)| responses));
        }
        self.held_count -= responses.len();
        responses
    }

    /// Reports a failed sync. The state on disk is unknown, so the acceptor is dropped with its held responses, and the process must exit
    /// (Q3).
    pub fn failed(self) {
        drop(self);
    }

    /// Returns the number of responses that are waiting for a sync.
    #[must_use]
    pub const fn held(&self) -> usize {
        self.held_count
    }

    /// Assigns the rows a sequence number and stages them. Returns `None` if there is nothing to write.
    fn write(&mut self, rows: &[Row], is_volatile: bool) -> Option<WriteSequence> {
        if rows.is_empty() {
            return None;
        }
        let sequence = if is_volatile { WriteSequence::NEVER } else { WriteSequence(self.last.0 + 1) };
        for row in rows {
            self.staged.stage(row, sequence);
        }
        if is_volatile {
            return None;
        }
        self.last = sequence;
        Some(sequence)
    }

    const fn page_bounds(&self) -> PageBounds {
        PageBounds { keys: self.options.page_keys, bytes: self.options.page_bytes }
    }

    fn has_planted_bug(&self, mutation: Mutation) -> bool {
        mutation.is_planted(self.options.mutation)
    }
}

fn only_table(configuration: &Configuration) -> Arc<SlotTables> {
    Arc::new(Arc::new(configuration.clone()).into())
}

/// Builds a rejection that writes no rows.
fn refuse(why: Why, phase: Phase, state: &SlotState, key_promised: crate::Ballot) -> AcceptorDecision {
    AcceptorDecision::unchanged(AcceptorResponse::Refused(Nack {
        why,
        phase,
        promised: key_promised.max(state.promised),
        floor: state.floor,
    }))
}

/// A request that has passed the checks of Q4, with the state of its slot.
struct SlotRequest<'a> {
    slot: Slot,
    state: SlotState,
    request: &'a Request,
    tables: &'a SlotTables,
    /// The table that the request is for.
    table: TableHash,
}
