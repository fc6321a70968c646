//! The commands, one module for each family.
//!
//! Redis reports the first fault that it finds, so the order in which a command checks its arguments and keys is part of its contract.

pub(crate) mod arguments;
mod bit_fields;
mod blocking;
pub(crate) mod blocking_pop;
mod collection;
mod expiry;
mod hashes;
mod keys;
mod lists;
pub(crate) mod properties;
mod server;
pub(crate) mod server_table;
mod sets;
mod sorted_set_algebra;
mod sorted_set_ranges;
mod sorted_sets;
mod strings;
mod table;
pub(crate) mod unsupported;

use self::blocking_pop::PopKind;
use self::properties::{Properties, Property};
use crate::batch::Batch;
use crate::failure::{Result, excerpt, wrong_arity};
use crate::number::parse_integer;
use crate::reply::Reply;

/// A command's name and its arguments. Their number matches the command's arity.
pub(crate) type Arguments<'a> = &'a [&'a [u8]];

type Handler = fn(&mut Batch<'_>, Arguments<'_>) -> Result<Reply>;

/// A command that a [`Batch`] can run.
#[derive(Debug)]
pub struct Command {
    name: &'static str,
    sort_key: u128,
    /// The number of arguments, including the name. Negative for a minimum.
    arity: i8,
    access: Access,
    keys: Keys,
    properties: Properties,
    /// Set if it blocks.
    pop: Option<PopKind>,
    handler: Handler,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    Publish,
    /// Runs or manages scripts, and cannot be called from one.
    Script {
        writes: bool,
    },
}

/// Which arguments are keys.
#[derive(Clone, Copy, Debug)]
enum Keys {
    None,
    First,
    Second,
    FirstTwo,
    All,
    AllButLast,
    /// Keys and values alternate.
    Alternating,
    /// The argument at this index is the number of keys that follow it.
    Counted(usize),
    /// A destination, a number and that many keys.
    FirstAndCounted,
}

impl Command {
    /// Every command, in alphabetical order.
    pub fn all() -> &'static [Self] {
        table::COMMANDS
    }

    /// The command that `arguments` calls. The error reply is for an unknown name or a wrong number of arguments, which Redis reports
    /// when a command is queued in `MULTI`.
    pub fn resolve(arguments: &[&[u8]]) -> std::result::Result<&'static Self, Reply> {
        let (name, rest) = arguments.split_first().map_or((&b""[..], arguments), |(name, rest)| (*name, rest));
        let command = Self::named(name).ok_or_else(|| unknown_command(name, rest))?;
        if command.accepts(arguments.len()) { Ok(command) } else { Err(Reply::error(&wrong_arity(command.name))) }
    }

    /// Its name, in lower case.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// The number of arguments, including the name. A negative number is a minimum.
    pub fn arity(&self) -> i64 {
        self.arity.into()
    }

    /// Whether it can change keys or publish.
    pub fn may_write(&self) -> bool {
        matches!(self.access, Access::Write | Access::Publish | Access::Script { writes: true })
    }

    /// Its position in [`all`](Self::all).
    pub fn index(&self) -> usize {
        (std::ptr::from_ref(self).addr() - table::COMMANDS.as_ptr().addr()) / size_of::<Self>()
    }

    /// Whether it runs or manages scripts.
    pub fn is_script(&self) -> bool {
        matches!(self.access, Access::Script { .. })
    }

    #[doc(hidden)]
    pub const fn has(&self, property: Property) -> bool {
        self.properties.has(property)
    }

    #[doc(hidden)]
    pub fn is_publish(&self) -> bool {
        self.access == Access::Publish
    }

    /// Whether this call writes only what does not exist yet.
    pub(crate) fn is_only_if_missing(&self, arguments: &[&[u8]]) -> bool {
        let has_option = || arguments.iter().skip(3).any(|option| arguments::is(option, "nx"));
        self.has(Property::OnlyIfMissing) || (self.has(Property::HasSetOptions) && has_option())
    }

    /// Whether it fails on eventual keys.
    #[doc(hidden)]
    pub fn needs_strong_keys(&self) -> bool {
        self.has(Property::NeedsStrongKeys)
    }

    /// Whether this call sets its keys without looking at them, so that its reply and effects do not depend on what they hold.
    pub fn overwrites(&self, arguments: &[&[u8]]) -> bool {
        let reads_key = |option: &&[u8]| ["nx", "xx", "get", "keepttl"].iter().any(|keyword| arguments::is(option, keyword));
        self.has(Property::Overwrites) || (self.has(Property::HasSetOptions) && !arguments.iter().skip(3).any(reads_key))
    }

    /// Whether it only inspects its keys, and so does not protect them from eviction. Redis looks those up with `LOOKUP_NOTOUCH`.
    pub fn only_inspects(&self) -> bool {
        self.has(Property::OnlyInspects)
    }

    /// Whether it deletes its keys whatever they hold.
    pub fn deletes(&self) -> bool {
        self.has(Property::Deletes)
    }

    /// The first key, the last key and the step between keys, as `COMMAND` reports them. Keys after a count are not included.
    pub fn key_positions(&self) -> [i64; 3] {
        match self.keys {
            Keys::None | Keys::Counted(_) => [0, 0, 0],
            Keys::First | Keys::FirstAndCounted => [1, 1, 1],
            Keys::FirstTwo => [1, 2, 1],
            Keys::Second => [2, 2, 1],
            Keys::All => [1, -1, 1],
            Keys::AllButLast => [1, -2, 1],
            Keys::Alternating => [1, -1, 2],
        }
    }

    /// The keys that `arguments` names. A script can use others as well.
    pub fn keys<'a>(&self, arguments: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
        let count_at = |index: usize| arguments.get(index).and_then(|count| usize::try_from(parse_integer(count)?).ok()).unwrap_or(0);
        let (start, count, step) = match self.keys {
            Keys::None => (1, 0, 1),
            Keys::First => (1, 1, 1),
            Keys::FirstTwo => (1, 2, 1),
            Keys::Second => (2, 1, 1),
            Keys::All => (1, usize::MAX, 1),
            Keys::AllButLast => (1, arguments.len().saturating_sub(2), 1),
            Keys::Alternating => (1, usize::MAX, 2),
            Keys::Counted(index) => (index + 1, count_at(index), 1),
            Keys::FirstAndCounted => (3, count_at(2), 1),
        };
        let destination = arguments.get(1).filter(|_| matches!(self.keys, Keys::FirstAndCounted));
        destination.into_iter().chain(arguments.iter().skip(start).step_by(step).take(count)).copied()
    }

    /// The command with this name, in any case.
    pub fn named(name: &[u8]) -> Option<&'static Self> {
        // The sort key ignores trailing zero bytes.
        table::find(table::sort_key(name)?).filter(|command| command.name.len() == name.len())
    }

    /// Whether it takes this many arguments, including its name.
    pub fn accepts(&self, argument_count: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        argument_count == arity || (self.arity < 0 && argument_count > arity)
    }

    pub(crate) fn run(&self, batch: &mut Batch<'_>, arguments: Arguments<'_>) -> Result<Reply> {
        batch.progress.command = self.name;
        batch.progress.is_read_only = self.access == Access::Read;
        batch.progress.is_only_if_missing = self.is_only_if_missing(arguments);
        if self.needs_strong_keys() {
            self.keys(arguments).try_for_each(|key| batch.require_strong(self.name, key))?;
        }
        (self.handler)(batch, arguments)
    }
}

fn unknown_command(name: &[u8], arguments: Arguments<'_>) -> Reply {
    let mut quoted = String::new();
    for argument in arguments {
        let Some(capacity @ 1..) = 128usize.checked_sub(quoted.len()) else { break };
        quoted += &format!("'{}' ", excerpt(&argument[..argument.len().min(capacity)]));
    }
    Reply::error(&format!("ERR unknown command '{}', with args beginning with: {quoted}", excerpt(name)))
}
