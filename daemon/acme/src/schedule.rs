//! What a daemon knows about each name, and when it looks at it next.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::record::{Issued, NameRecord};
use crate::renewal::Settings;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// Its timer fires at this time.
    Idle(i64),
    /// It is being read or renewed, or waits for that. With `true`, it has to be read again afterwards.
    Busy(bool),
}

pub(crate) struct NameState {
    /// As it was last read.
    pub(crate) record: NameRecord,
    /// The certificate that the listeners serve.
    pub(crate) installed: Option<Issued>,
    pub(crate) is_on_demand: bool,
    /// Whether a client has requested it since the last attempt.
    pub(crate) is_requested: bool,
    pub(crate) activity: Activity,
    /// Why this daemon could not read the record or work on it.
    pub(crate) problem: Option<String>,
}

#[derive(Default)]
pub(crate) struct Schedule {
    /// `None` until the cluster file is known.
    pub(crate) settings: Option<Arc<Settings>>,
    pub(crate) names: BTreeMap<String, NameState>,
    pub(crate) timers: BTreeSet<(i64, String)>,
    /// Names that are due, and wait for their turn to order.
    pub(crate) waiting: VecDeque<String>,
}

impl Schedule {
    pub(crate) fn add(&mut self, name: &str, is_on_demand: bool) -> &mut NameState {
        self.names.entry(name.to_owned()).or_insert_with(|| {
            self.timers.insert((0, name.to_owned()));
            NameState {
                record: NameRecord::new(name),
                installed: None,
                is_on_demand,
                is_requested: false,
                activity: Activity::Idle(0),
                problem: None,
            }
        })
    }

    /// Reads the name's record as soon as possible.
    pub(crate) fn check_now(&mut self, name: &str) {
        let Some(state) = self.names.get_mut(name) else { return };
        match state.activity {
            Activity::Busy(_) => state.activity = Activity::Busy(true),
            Activity::Idle(at) => {
                self.timers.remove(&(at, name.to_owned()));
                self.timers.insert((0, name.to_owned()));
                state.activity = Activity::Idle(0);
            }
        }
    }

    /// Ends the work on a name, and sets its timer.
    pub(crate) fn rest(&mut self, name: &str, until: i64, problem: Option<String>) {
        let Some(state) = self.names.get_mut(name) else { return };
        let Activity::Busy(has_changed) = state.activity else { return };
        let until = if has_changed { 0 } else { until };
        (state.activity, state.problem) = (Activity::Idle(until), problem);
        self.timers.insert((until, name.to_owned()));
    }

    pub(crate) fn next_due(&mut self, now: i64) -> Option<String> {
        while self.timers.first().is_some_and(|(at, _)| *at <= now) {
            let (at, name) = self.timers.pop_first()?;
            if let Some(state) = self.names.get_mut(&name).filter(|state| state.activity == Activity::Idle(at)) {
                state.activity = Activity::Busy(false);
                return Some(name);
            }
        }
        None
    }
}
