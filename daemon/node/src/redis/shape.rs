//! What is known of commands before they run.

use std::ops::Deref;

use bytes::Bytes;
use isochrone_command::KeyVersion;
use isochrone_ident::Key;
use isochrone_redis::Command;
use isochrone_redis::internal::Property;
use smallvec::SmallVec;

pub(super) fn command_of(arguments: &[Bytes]) -> Option<&'static Command> {
    Command::named(arguments.first()?)
}

pub(super) fn borrowed(arguments: &[Bytes]) -> SmallVec<&[u8], 8> {
    arguments.iter().map(AsRef::as_ref).collect()
}

/// Distinct keys, in order. Most commands have one, which needs no allocation.
#[derive(Default)]
pub(super) struct SortedKeys(SmallVec<Key, 1>);

impl SortedKeys {
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.0.binary_search(key).is_ok()
    }

    pub(super) fn extend(&mut self, keys: impl IntoIterator<Item = Key>) {
        self.0.extend(keys);
        self.sort();
    }

    fn sort(&mut self) {
        if self.0.len() > 1 {
            self.0.sort_unstable();
            self.0.dedup();
        }
    }
}

impl Deref for SortedKeys {
    type Target = [Key];

    fn deref(&self) -> &[Key] {
        &self.0
    }
}

pub(super) struct BatchShape {
    /// The valid keys that they name.
    pub(super) keys: SortedKeys,
    pub(super) may_write: bool,
    pub(super) has_script: bool,
    /// The first source of a blocking pop.
    pub(super) pop_source: Option<Key>,
    /// Whether one of them names no key. It may list keys, or must follow all earlier writes.
    pub(super) has_keyless: bool,
    /// Whether their replies and effects are the same whatever the keys hold.
    pub(super) overwrites: bool,
    /// Whether their effects are.
    pub(super) needs_no_state: bool,
    /// Whether none of them counts as a use of its keys.
    pub(super) only_inspects: bool,
    /// Whether none of them looks at the contents of a string.
    pub(super) ignores_strings: bool,
}

impl BatchShape {
    pub(super) fn of<'a>(commands: impl IntoIterator<Item = &'a Vec<Bytes>>, watched: &[(Key, KeyVersion)]) -> Self {
        let mut shape = Self {
            keys: SortedKeys(watched.iter().map(|(key, _)| key.clone()).collect()),
            may_write: false,
            has_script: false,
            pop_source: None,
            has_keyless: false,
            overwrites: watched.is_empty(),
            needs_no_state: watched.is_empty(),
            only_inspects: true,
            ignores_strings: true,
        };
        for arguments in commands.into_iter().map(|arguments| borrowed(arguments)) {
            let Ok(command) = Command::resolve(&arguments) else { continue };
            shape.keys.0.extend(command.keys(&arguments).filter_map(|key| Key::long(key).ok()));
            shape.may_write |= command.may_write();
            shape.only_inspects &= command.only_inspects();
            shape.ignores_strings &= command.only_inspects() && !command.has(Property::MeasuresRecord);
            if command.block_timeout(&arguments).is_some() {
                shape.pop_source = command.keys(&arguments).next().and_then(|key| Key::long(key).ok());
            }
            shape.has_script |= command.is_script();
            shape.has_keyless |= command.keys(&arguments).next().is_none();
            shape.overwrites &= command.overwrites(&arguments);
            shape.needs_no_state &= command.overwrites(&arguments) || command.deletes();
        }
        shape.keys.sort();
        shape
    }

    /// Whether one of them can depend on keys that it does not name.
    pub(super) const fn spans_keys(&self) -> bool {
        self.has_script || self.has_keyless
    }
}
