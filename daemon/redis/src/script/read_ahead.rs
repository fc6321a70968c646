//! Guesses the keys that a script will use next, so that they can be fetched in one round trip.
//!
//! Scripts loop over the result of `SMEMBERS` or `SCAN`, or over their arguments. Each key is then an element of that list, often with a
//! prefix. A wrong guess only loads keys that are not needed.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::commands::Arguments;
use crate::reply::Reply;

const LISTS_MAX: usize = 4;
/// How far a key's element is searched beyond the previous guess.
const SEARCH_ELEMENTS: usize = 256;
/// Each guess from one list has twice the keys of the one before.
const GUESS_KEYS_MIN: usize = 128;
const GUESS_KEYS_MAX: usize = 4096;
/// A longer argument is taken for a value.
const ARGUMENT_BYTES_MAX: usize = 1024;

/// The latest lists that the script has seen, newest first.
pub(crate) struct ReadAhead(VecDeque<SeenList>);

struct SeenList {
    /// Those that no guess has covered.
    elements: VecDeque<Reply>,
    guess_keys: usize,
}

impl ReadAhead {
    pub(super) fn new(arguments: Arguments<'_>) -> Self {
        let mut read_ahead = Self(VecDeque::new());
        // Most scripts have only a few arguments, which are no keys.
        if arguments.len() > 8 {
            let short = arguments.iter().filter(|argument| argument.len() <= ARGUMENT_BYTES_MAX);
            read_ahead.record(Reply::Array(short.map(|argument| Reply::Bulk(Bytes::copy_from_slice(argument))).collect()));
        }
        read_ahead
    }

    pub(super) fn record(&mut self, reply: Reply) {
        let (Reply::Array(mut elements) | Reply::Set(mut elements)) = reply else { return };
        // A page of a scan follows its cursor.
        if let Some(page) = elements.pop_if(|last| matches!(last, Reply::Array(_))) {
            return self.record(page);
        }
        if elements.len() > 1 {
            self.0.truncate(LISTS_MAX - 1);
            self.0.push_front(SeenList { elements: elements.into(), guess_keys: GUESS_KEYS_MIN });
        }
    }

    /// The keys that probably follow `key`.
    pub(crate) fn after(&mut self, key: &[u8]) -> Vec<Bytes> {
        // The longest element is the least likely to be in the key by chance.
        let mut best: Option<(usize, usize, std::ops::Range<usize>)> = None;
        for (list, seen) in self.0.iter().enumerate() {
            for (position, element) in seen.elements.iter().take(SEARCH_ELEMENTS).enumerate() {
                if let Reply::Bulk(element) = element
                    && element.len() > best.as_ref().map_or(0, |(.., range)| range.len())
                    && let Some(start) = offset_in(key, element)
                {
                    best = Some((list, position, start..start + element.len()));
                }
            }
        }
        let Some((list, position, range)) = best else { return Vec::new() };
        let seen = &mut self.0[list];
        let end = seen.elements.len().min(position + 1 + seen.guess_keys);
        seen.guess_keys = GUESS_KEYS_MAX.min(2 * seen.guess_keys);
        let key_of = |element| match element {
            Reply::Bulk(element) if range.len() == key.len() => Some(element),
            Reply::Bulk(element) => Some([&key[..range.start], &element, &key[range.end..]].concat().into()),
            _ => None,
        };
        seen.elements.drain(..end).skip(position + 1).filter_map(key_of).collect()
    }
}

/// Looks only at the end of a long key, so that the search stays cheap.
fn offset_in(key: &[u8], element: &[u8]) -> Option<usize> {
    let last = key.len().checked_sub(element.len())?;
    (last.saturating_sub(64)..=last).rev().find(|start| key[*start..].starts_with(element))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_guessed_from_the_list_with_the_longest_match_and_keep_their_prefix() {
        let list = |count: usize, prefix: &str| Reply::Array((0..count).map(|n| Reply::Bulk(format!("{prefix}{n}").into())).collect());
        let mut read_ahead = ReadAhead::new(&[]);
        read_ahead.record(Reply::Array(vec![Reply::Bulk("0".into()), list(1000, "page")]));
        read_ahead.record(list(10, ""));
        let first = read_ahead.after(b"zc:{page3}");
        assert_eq!((first.len(), &first[0][..]), (128, &b"zc:{page4}"[..]));
        let second = read_ahead.after(b"zc:{page133}");
        assert_eq!((second.len(), &second[0][..]), (256, &b"zc:{page134}"[..]));
        assert!(read_ahead.after(b"other").is_empty());
    }
}
