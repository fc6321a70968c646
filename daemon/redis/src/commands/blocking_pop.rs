//! A call of a blocking command, as the listener runs it: one source at a time, and with a command that undoes it (R12).

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::arguments::owned;
use super::blocking::parse_timeout;
use super::lists::{self, End};
use super::{Command, sorted_sets};
use crate::number::format_score;
use crate::reply::Reply;
use crate::value::ValueType;

const PUT_BACK: &str = include_str!("../script/put_back.lua");

/// What a blocking command takes.
#[derive(Clone, Copy, Debug)]
pub(super) enum PopKind {
    Element(End),
    Elements,
    Member,
    Members,
    /// An element, which it pushes to another list.
    Move,
}

/// A valid call of a blocking command.
pub struct BlockingPop {
    /// The command's name.
    pub name: &'static str,
    /// [`Duration::MAX`] is no limit.
    pub timeout: Duration,
    kind: PopKind,
    arguments: Vec<Bytes>,
    sources: Range<usize>,
    /// `None` for a sorted set.
    from: Option<End>,
    /// Set for a move.
    to: Option<End>,
}

impl Command {
    /// For a blocking command, how long this call may wait. [`Duration::MAX`] is no limit.
    #[doc(hidden)]
    pub fn block_timeout(&self, arguments: &[&[u8]]) -> Option<Duration> {
        match self.pop? {
            PopKind::Elements | PopKind::Members => parse_timeout(arguments.get(1)?).ok(),
            PopKind::Element(_) | PopKind::Member | PopKind::Move => parse_timeout(arguments.last()?).ok(),
        }
    }
}

impl BlockingPop {
    /// `None` if the command does not block, or fails because of its arguments.
    pub fn parse(command: &Command, arguments: &[&[u8]]) -> Option<Self> {
        let kind = command.pop?;
        let (sources, from, to) = match (kind, arguments) {
            _ if !command.accepts(arguments.len()) => return None,
            (PopKind::Element(end), _) => (1..arguments.len() - 1, Some(end), None),
            (PopKind::Member, _) => (1..arguments.len() - 1, None, None),
            (PopKind::Elements, _) => {
                let (keys, end, _) = lists::parse_multiple_pop(&arguments[2..]).ok()?;
                (3..3 + keys.len(), Some(end), None)
            }
            (PopKind::Members, _) => (3..3 + sorted_sets::parse_multiple_pop(&arguments[2..]).ok()?.0.len(), None, None),
            (PopKind::Move, [_, _, _, from, to, _]) => (1..2, Some(End::parse(from).ok()?), Some(End::parse(to).ok()?)),
            (PopKind::Move, _) => (1..2, Some(End::Right), Some(End::Left)),
        };
        let timeout = command.block_timeout(arguments)?;
        let arguments = arguments.iter().map(|argument| owned(argument)).collect();
        Some(Self { name: command.name(), timeout, kind, arguments, sources, from, to })
    }

    /// The keys that it pops from, in the order of their priority.
    pub fn sources(&self) -> &[Bytes] {
        &self.arguments[self.sources.clone()]
    }

    /// The type that a source must have.
    pub const fn value_type(&self) -> ValueType {
        if self.from.is_some() { ValueType::List } else { ValueType::SortedSet }
    }

    /// Whether it also writes a destination.
    pub const fn is_move(&self) -> bool {
        self.to.is_some()
    }

    /// Whether it can take several elements.
    pub const fn has_count(&self) -> bool {
        matches!(self.kind, PopKind::Elements | PopKind::Members)
    }

    /// The same call with only this source.
    pub fn call_on(&self, source: &Bytes) -> Vec<Bytes> {
        let mut call = self.arguments.clone();
        call.splice(self.sources.clone(), [source.clone()]);
        if self.has_count() {
            call[2] = "1".into();
        }
        call
    }

    /// The command that undoes a call with this reply. `expires_at_ms` is what `PEXPIRETIME` returned before it.
    pub fn put_back(&self, source: &Bytes, expires_at_ms: i64, reply: &Reply) -> Vec<Bytes> {
        let mut call = vec!["eval".into(), PUT_BACK.into()];
        if self.is_move() {
            call.extend(["2".into(), source.clone(), self.arguments[2].clone()]);
        } else {
            call.extend(["1".into(), source.clone()]);
        }
        let command = match self.from {
            Some(End::Left) => "lpush",
            Some(End::Right) => "rpush",
            None => "zadd",
        };
        let destination_end = if self.to == Some(End::Right) { "-1" } else { "1" };
        call.extend([expires_at_ms.to_string().into(), command.into(), destination_end.into()]);
        // Any other reply starts with the key.
        call.extend(strings_of(reply).into_iter().skip(usize::from(!self.is_move())));
        call
    }
}

fn strings_of(reply: &Reply) -> Vec<Bytes> {
    match reply {
        Reply::Bulk(string) => vec![string.clone()],
        Reply::Double(score) => vec![format_score(*score).into()],
        Reply::Array(items) => items.iter().flat_map(strings_of).collect(),
        _ => Vec::new(),
    }
}
