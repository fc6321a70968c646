//! Rewrites a regular expression over URLs, as clients spell them, into one over the paths of cache keys.
//!
//! A key has normalised escapes and sorted parameters, and lacks the parameters that its route leaves out. The result matches the key of
//! every URL that the original matches, and may match more. An expression that splits an escape between a wildcard and a literal, as
//! `.*41` does in `%41`, is not taken to mean that URL.

use std::fmt::Write;

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look};

use super::query::QueryRecipe;

/// The end of a key's path, whether or not a query follows.
const PATH_END: &str = r"(?:\?|$)";

/// Reads one literal or class of an expression, and returns a part of the new expression.
type LeafReader<'a> = &'a dyn Fn(&HirKind) -> Option<String>;

/// The expression for the keys that `recipes` build. `None` if `expression` is invalid.
pub(super) fn for_keys(expression: &str, recipes: &[&QueryRecipe]) -> Option<String> {
    let hir = ParserBuilder::new().unicode(false).utf8(false).build().parse(expression).ok()?;
    // A match that reaches the query may span parameters, which the key has in another order. Only one of them can be required.
    let in_query = |text: String| format!(r"\?.*{text}");
    let parameter = last_required(&hir, &|text| kept_parameter(text, recipes)).map(in_query);
    let after_wildcard = match has_leaf(&hir, &|leaf| matches!(leaf, HirKind::Literal(text) if names_parameter(&text.0, recipes))) {
        true => Some(parameter.clone().unwrap_or_else(|| PATH_END.to_owned())),
        false => last_required(&hir, &|text| (!text.contains(&b'?')).then(|| literal(text))).map(in_query),
    };
    let is_anchored = hir.properties().look_set_prefix().contains(Look::Start);
    let before_wildcard = if is_anchored { before(&hir, &query_wildcard) } else { Some(String::new()) };
    let readings = [
        Some(respelled(&hir)),
        before(&hir, &query_mark).map(|path| path + parameter.as_deref().unwrap_or(PATH_END)),
        before_wildcard.zip(after_wildcard).map(|(path, query)| path + &query),
        before(&hir, &open_escape),
    ];
    // Keys have their escapes in upper case.
    Some(format!("(?i){}", readings.into_iter().flatten().collect::<Vec<_>>().join("|")))
}

pub(super) const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// The byte that a `%XX` at the start of `text` stands for.
pub(super) fn unescaped(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = *text else { return None };
    Some((char::from(high).to_digit(16)? * 16 + char::from(low).to_digit(16)?) as u8)
}

/// The length of `text` without an incomplete escape at its end.
pub(super) fn complete_length(text: &[u8]) -> usize {
    match text {
        [rest @ .., b'%'] => rest.len(),
        [rest @ .., b'%', digit] if digit.is_ascii_hexdigit() => rest.len(),
        _ => text.len(),
    }
}

/// The same expression for every spelling of its characters.
fn respelled(hir: &Hir) -> String {
    match hir.kind() {
        HirKind::Look(Look::Start | Look::StartLF | Look::StartCRLF) => "^".to_owned(),
        // The last parameter of a URL need not be the last of its key.
        HirKind::Look(Look::End | Look::EndLF | Look::EndCRLF) => "(?:$|&)".to_owned(),
        // Escapes move word boundaries.
        HirKind::Empty | HirKind::Look(_) => String::new(),
        HirKind::Literal(text) => literal(&text.0),
        // Such a class matches a part of an escape, or a character that the key escapes.
        HirKind::Class(class) if contains(class, b'%') => format!("{}{{0,3}}", set(class)),
        HirKind::Class(class) if (0..=u8::MAX).all(|byte| !contains(class, byte) || is_unreserved(byte)) => set(class),
        HirKind::Class(class) => format!("(?:{}|(?:%..)+)", set(class)),
        HirKind::Repetition(repetition) => repeated(&repetition.sub, repetition.min, repetition.max),
        HirKind::Capture(capture) => respelled(&capture.sub),
        HirKind::Concat(parts) => parts.iter().map(respelled).collect(),
        HirKind::Alternation(branches) => any_of(branches.iter().map(respelled)).unwrap_or_default(),
    }
}

fn repeated(hir: &Hir, min: u32, max: Option<u32>) -> String {
    match (hir.kind(), max) {
        (HirKind::Class(class), None) if contains(class, b'%') => format!("{}*", set(class)),
        (_, None) => format!("(?:{}){{{min},}}", respelled(hir)),
        (_, Some(max)) => format!("(?:{}){{{min},{max}}}", respelled(hir)),
    }
}

fn literal(text: &[u8]) -> String {
    let (mut rest, open) = text.split_at(complete_length(text));
    let mut regex = String::new();
    while let Some(&first) = rest.first() {
        let (byte, width) = unescaped(rest).map_or((first, 1), |byte| (byte, 3));
        let itself = regex::escape(&char::from(byte).to_string());
        regex += &match byte {
            b'/' | b'?' if width == 1 => itself,
            b' ' | b'+' => r"(?:\+|%20|%2B)".to_owned(),
            _ if is_unreserved(byte) => itself,
            _ if byte.is_ascii_graphic() && !matches!(byte, b'/' | b'%') => format!("(?:{itself}|%{byte:02X})"),
            _ => format!("%{byte:02X}"),
        };
        rest = &rest[width..];
    }
    regex + &String::from_utf8_lossy(open)
}

/// All non-ASCII characters count as the byte 0x80.
fn contains(class: &Class, byte: u8) -> bool {
    let covers = |start: u32, end: u32| (start.min(0x80)..=end.min(0x80)).contains(&u32::from(byte));
    match class {
        Class::Bytes(class) => class.iter().any(|range| covers(range.start().into(), range.end().into())),
        Class::Unicode(class) => class.iter().any(|range| covers(range.start().into(), range.end().into())),
    }
}

/// The members of a class that keys can contain. A class that matches escapes also gets the characters that keys have decoded.
fn set(class: &Class) -> String {
    let is_member = |byte: &u8| contains(class, *byte) || is_unreserved(*byte) && contains(class, b'%');
    let (members, others): (Vec<u8>, Vec<u8>) = (b'!'..=b'~').partition(is_member);
    let ranges = |bytes: &[u8]| {
        let escape = |byte: u8| regex::escape(&char::from(byte).to_string());
        bytes.chunk_by(|one, next| one + 1 == *next).fold(String::new(), |mut text, run| {
            let _ = match *run {
                [first, .., last] => write!(text, "{}-{}", escape(first), escape(last)),
                _ => write!(text, "{}", escape(run[0])),
            };
            text
        })
    };
    match () {
        () if others.is_empty() => ".".to_owned(),
        () if members.is_empty() => r"\x00".to_owned(),
        // Under `(?i)`, excluding a letter would exclude both of its cases.
        () if !others.iter().any(u8::is_ascii_alphabetic) => format!("[^{}]", ranges(&others)),
        () => format!("[{}]", ranges(&members)),
    }
}

fn any_of(branches: impl Iterator<Item = String>) -> Option<String> {
    let mut branches: Vec<_> = branches.collect();
    if branches.len() > 1 { Some(format!("(?:{})", branches.join("|"))) } else { branches.pop() }
}

/// What the expression matches up to any leaf that `read` accepts, followed by what `read` returns. `None` if there is no such leaf.
fn before(hir: &Hir, read: LeafReader<'_>) -> Option<String> {
    match hir.kind() {
        HirKind::Capture(capture) => before(&capture.sub, read),
        HirKind::Repetition(repetition) if repetition.max == Some(1) => before(&repetition.sub, read),
        HirKind::Repetition(repetition) => before(&repetition.sub, read).map(|last| repeated(&repetition.sub, 0, None) + &last),
        HirKind::Alternation(branches) => any_of(branches.iter().filter_map(|branch| before(branch, read))),
        HirKind::Concat(parts) => parts.iter().rev().fold(None, |later: Option<String>, part| {
            any_of(before(part, read).into_iter().chain(later.map(|later| respelled(part) + &later)))
        }),
        leaf => read(leaf),
    }
}

/// A leaf that is written for the `?`, such as `\?` or `[?&]`.
fn query_mark(leaf: &HirKind) -> Option<String> {
    match leaf {
        HirKind::Literal(text) => text.0.iter().position(|byte| *byte == b'?').map(|at| literal(&text.0[..at])),
        HirKind::Class(class) => (contains(class, b'?') && query_wildcard(leaf).is_none()).then(String::new),
        _ => None,
    }
}

/// A class that matches the `?` among ordinary text, such as `.` or `[^/]`.
fn query_wildcard(leaf: &HirKind) -> Option<String> {
    let HirKind::Class(class) = leaf else { return None };
    (contains(class, b'?') && (b'0'..=b'z').any(|byte| byte.is_ascii_alphanumeric() && contains(class, byte))).then(String::new)
}

/// A literal that ends inside an escape which keys may have decoded, as in `%7[eE]`. Whatever follows it has to match.
fn open_escape(leaf: &HirKind) -> Option<String> {
    let HirKind::Literal(text) = leaf else { return None };
    let (complete, open) = text.0.split_at(complete_length(&text.0));
    matches!(open, [b'%'] | [b'%', b'2'..=b'7']).then(|| literal(complete))
}

fn has_leaf(hir: &Hir, is_wanted: &dyn Fn(&HirKind) -> bool) -> bool {
    is_wanted(hir.kind()) || hir.kind().subs().iter().any(|sub| has_leaf(sub, is_wanted))
}

/// What `pick` returns for the last literal that every match contains. Literals before a `?` are in the path, and do not count.
fn last_required(hir: &Hir, pick: &dyn Fn(&[u8]) -> Option<String>) -> Option<String> {
    match hir.kind() {
        HirKind::Literal(text) => pick(&text.0[..complete_length(&text.0)]),
        HirKind::Capture(capture) => last_required(&capture.sub, pick),
        HirKind::Repetition(repetition) if repetition.min > 0 => last_required(&repetition.sub, pick),
        HirKind::Alternation(branches) => {
            any_of(branches.iter().map(|branch| last_required(branch, pick)).collect::<Option<Vec<_>>>()?.into_iter())
        }
        HirKind::Concat(parts) => {
            let first = parts.iter().rposition(|part| has_leaf(part, &|leaf| query_mark(leaf).is_some())).unwrap_or(0);
            parts[first..].iter().rev().find_map(|part| last_required(part, pick))
        }
        _ => None,
    }
}

/// The pieces of a literal that have the form `name=value`, with their names.
fn parameters(text: &[u8]) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    let text = str::from_utf8(text).unwrap_or_default();
    let pieces = text.split_once('?').map_or(text, |(_, query)| query).split('&');
    pieces.filter_map(|piece| Some((piece.split_once('=')?.0, piece))).filter(|(name, _)| !name.contains('/'))
}

/// The last parameter in a literal that every route keeps in the key's path.
fn kept_parameter(text: &[u8], recipes: &[&QueryRecipe]) -> Option<String> {
    let is_kept = |name: &str| recipes.iter().all(|recipe| !recipe.choose(name).key.is_empty());
    parameters(text).rev().find(|(name, _)| !name.is_empty() && is_kept(name)).map(|(_, piece)| literal(piece.as_bytes()))
}

/// Whether a literal has the syntax of a query, or names a parameter of `key.variant_query`.
fn names_parameter(text: &[u8], recipes: &[&QueryRecipe]) -> bool {
    let word = str::from_utf8(text).unwrap_or_default();
    let is_variant = |recipe: &&QueryRecipe| {
        recipe.has_variants() && Some(recipe.choose(word)).is_some_and(|chosen| chosen.key.is_empty() && !chosen.sent.is_empty())
    };
    parameters(text).next().is_some() || text.len() > 1 && text.contains(&b'&') || recipes.iter().any(is_variant)
}
