//! Lua's patterns (section 5.4.1 of its manual).
//!
//! Lua's own matcher cannot be interrupted, can take exponential time, and overflows the stack on a long pattern. This one spends the
//! script's budget and bounds its recursion.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Value};

use super::budget::Budget;

/// The limit of later Lua versions.
const DEPTH_MAX: usize = 200;
const CAPTURES_MAX: usize = 32;

/// The text, the pattern, the offset to start at, and whether the pattern is plain text.
type Search = (LuaString, LuaString, usize, bool);

/// Returns what `string.find` does.
pub(super) fn find_for_lua(lua: &Lua, (text, pattern, offset, plain): Search, budget: &Budget) -> Result<MultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let unanchored = pattern.strip_prefix(b"^").filter(|_| !plain);
    let mut matcher = Matcher { text: &text, captures: Vec::new(), budget };
    for start in offset..=if unanchored.is_some() { offset.min(text.len()) } else { text.len() } {
        budget.spend(1 + pattern.len() as u64 / 64)?;
        let end = if plain {
            text[start..].starts_with(&pattern).then_some(start + pattern.len())
        } else {
            matcher.match_at(start, unanchored.unwrap_or(&pattern), 0)?
        };
        if let Some(end) = end {
            let captures = matcher.captures.iter().map(|capture| match *capture {
                Capture::Open(_) => Err(Error::runtime("unfinished capture")),
                Capture::Closed(start, end) => lua.create_string(&text[start..end]).map(Value::String),
                Capture::Position(offset) => Ok(Value::Number(offset as f64 + 1.0)),
            });
            return [start + 1, end].map(|index| Ok(Value::Number(index as f64))).into_iter().chain(captures).collect();
        }
    }
    Ok([Value::Nil].into_iter().collect())
}

#[derive(Clone, Copy)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position(usize),
}

struct Matcher<'a> {
    text: &'a [u8],
    captures: Vec<Capture>,
    budget: &'a Budget,
}

impl Matcher<'_> {
    /// The end of a match that starts at offset `at`. Without a match, the captures are as before.
    fn match_at(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        loop {
            self.budget.spend(1)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), at, rest, depth),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', b'[', ..] => {
                    let (set, rest) = split_item(&pattern[2..], self.budget)?;
                    let contains = |offset: usize| item_matches(set, self.text.get(offset).copied().unwrap_or(0));
                    ((!contains(at.wrapping_sub(1)) && contains(at)).then_some(at), rest)
                }
                [b'%', b'f', ..] => return Err(Error::runtime("missing '[' after '%f' in pattern")),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.back_reference(at, *digit)?, rest),
                _ => match split_item(pattern, self.budget)? {
                    (item, [quantifier @ (b'*' | b'+' | b'-' | b'?'), rest @ ..]) => {
                        return self.repeat(at, item, *quantifier, rest, depth);
                    }
                    (item, rest) => (self.matches(at, item)?.then_some(at + 1), rest),
                },
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
    }

    fn matches(&self, at: usize, item: &[u8]) -> Result<bool> {
        self.budget.spend(1 + item.len() as u64 / 8)?;
        Ok(self.text.get(at).is_some_and(|byte| item_matches(item, *byte)))
    }

    fn repeat(&mut self, at: usize, item: &[u8], quantifier: u8, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let mut end = at;
        if quantifier == b'-' {
            loop {
                let found = self.match_at(end, rest, depth + 1)?;
                if found.is_some() || !self.matches(end, item)? {
                    return Ok(found);
                }
                end += 1;
            }
        }
        while (quantifier != b'?' || end == at) && self.matches(end, item)? {
            end += 1;
        }
        let shortest = at + usize::from(quantifier == b'+');
        (shortest..=end).rev().find_map(|end| self.match_at(end, rest, depth + 1).transpose()).transpose()
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        let found = self.match_at(at, rest, depth + 1)?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let Some((index, &Capture::Open(start))) =
            self.captures.iter().enumerate().rfind(|(_, capture)| matches!(capture, Capture::Open(_)))
        else {
            return Err(Error::runtime("invalid pattern capture"));
        };
        self.captures[index] = Capture::Closed(start, at);
        let found = self.match_at(at, rest, depth + 1)?;
        if found.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(found)
    }

    fn balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1;
        for (offset, &byte) in self.text.iter().enumerate().skip(at + 1) {
            self.budget.spend(1)?;
            unclosed += if byte == close { -1 } else { i64::from(byte == open) };
            if unclosed == 0 {
                return Ok(Some(offset + 1));
            }
        }
        Ok(None)
    }

    fn back_reference(&self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(&Capture::Closed(start, end)) => {
                self.budget.spend((end - start) as u64 / 64)?;
                Ok(self.text[at..].starts_with(&self.text[start..end]).then_some(at + end - start))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open(_)) | None => Err(Error::runtime("invalid capture index")),
        }
    }
}

/// Splits off what matches one byte: a literal, `.`, a class or a set.
fn split_item<'a>(pattern: &'a [u8], budget: &Budget) -> Result<(&'a [u8], &'a [u8])> {
    let length = match pattern {
        [b'%'] => return Err(Error::runtime("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', ..] => {
            // The first member can be `]`.
            let mut end = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
            loop {
                end += if *pattern.get(end).ok_or_else(|| Error::runtime("malformed pattern (missing ']')"))? == b'%' { 2 } else { 1 };
                if pattern.get(end) == Some(&b']') {
                    break end + 1;
                }
            }
        }
        _ => 1,
    };
    budget.spend(length as u64 / 8).map(|()| pattern.split_at(length))
}

fn item_matches(item: &[u8], byte: u8) -> bool {
    match item {
        [b'.'] => true,
        [b'%', class] => class_matches(*class, byte),
        [b'[', b'^', members @ .., b']'] => !set_matches(members, byte),
        [b'[', members @ .., b']'] => set_matches(members, byte),
        literal => literal == [byte],
    }
}

fn set_matches(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (found, rest) = match members {
            [] => return false,
            [b'%', class, rest @ ..] => (class_matches(*class, byte), rest),
            [from, b'-', to, rest @ ..] => ((*from..=*to).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if found {
            return true;
        }
        members = rest;
    }
}

fn class_matches(class: u8, byte: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_member == class.is_ascii_lowercase()
}
