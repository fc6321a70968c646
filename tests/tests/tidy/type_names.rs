//! A type's name says what it is wherever one meets it.

use std::collections::BTreeMap;

use crate::{Split, is_word, read, sources};

/// Of all names, in percent: the upper end of what quinn, garage and foca have.
const DEFINED_TWICE_MAX: usize = 7;
const ONE_WORD_MAX: usize = 18;

fn defined_in(line: &str) -> Option<String> {
    let item = if line.starts_with("pub") { line.split_once(' ')?.1 } else { line };
    let rest = ["struct ", "enum ", "trait ", "type "].iter().find_map(|kind| item.strip_prefix(kind))?;
    Some(rest.chars().take_while(|c| is_word(*c)).collect())
}

/// The percentages of names that are defined more than once, and that are one word.
fn percentages(code: &str) -> (usize, usize) {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    code.lines().filter_map(defined_in).for_each(|name| *counts.entry(name).or_default() += 1);
    let twice = counts.values().filter(|count| **count > 1).count();
    let one_word = counts.keys().filter(|name| name.matches(char::is_uppercase).count() == 1).count();
    (100 * twice / counts.len(), 100 * one_word / counts.len())
}

#[test]
fn few_type_names_are_defined_twice_or_are_one_word() {
    assert_eq!(percentages("pub struct Place;\nenum Place {}\npub(crate) type SlotCursor = u8;"), (50, 50));
    let is_product = |file: &String| file.contains("/src/") && !file.contains("tests") && !file.starts_with("benches");
    let code: String = sources().into_iter().filter(is_product).map(|file| Split::of(&read(&file)).code).collect();
    let (twice, one_word) = percentages(&code);
    assert!(twice <= DEFINED_TWICE_MAX && one_word <= ONE_WORD_MAX, "{twice} % are defined twice, {one_word} % are one word");
}
