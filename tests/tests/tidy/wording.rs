//! Keeps words out of comments, messages and the manual that a reader from the field would have to guess at.

use crate::{Finding, Split, assert_clean, files, finding, sources};

/// Each phrase, with what to write instead. Released names keep their spelling, so text in backticks is exempt.
const BARRED: &[(&str, &str)] = &[
    ("anew", "again"),
    ("broke off", "was reset, ended early"),
    ("errand", "request, task"),
    ("errands", "requests, tasks"),
    ("glance", "fast path"),
    ("in force", "active"),
    ("mend", "repair"),
    ("mended", "repaired"),
    ("mends", "repairs"),
    ("patience", "timeout"),
    ("quest", "upstream fetch"),
    ("under way", "in flight, in progress"),
    ("visitor", "client"),
    ("visitors", "clients"),
    ("whoever", "the caller, the client"),
    ("wish", "proposal"),
    ("wishes", "proposals"),
];

/// String literals that keep a barred word, because changing them would change released or stored values.
const EXEMPT: &[&str] = &[
    "cf-visitor",
    "\"mend\"",                                   // a label in the pinned layouts
    "\"errand\"",                                 // a serde name in the pinned layouts
    "\"origin-broke-off\"",                       // a released `detail` value
    "\"transactions are under way on this key\"", // stored in saga records
];

fn barred_in_prose(text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let prose = line.split('`').step_by(2).collect::<Vec<_>>().join(" ").to_lowercase();
        // Format arguments and paths are names, not words.
        let words = prose.split(|c: char| !c.is_alphanumeric() && !"_{}/".contains(c)).filter(|word| !word.is_empty());
        let words = format!(" {} ", words.collect::<Vec<_>>().join(" "));
        let found = BARRED.iter().filter(|(phrase, _)| words.contains(&format!(" {phrase} ")));
        findings.extend(found.map(|(phrase, instead)| finding(index + 1, format!("instead of \"{phrase}\", write: {instead}"))));
    }
    findings
}

fn barred_in_source(source: &str) -> Vec<Finding> {
    let split = Split::of(source);
    let quotes = EXEMPT.iter().fold(split.quotes, |quotes, exempt| quotes.replace(exempt, ""));
    barred_in_prose(&split.comments).into_iter().chain(barred_in_prose(&quotes)).collect()
}

#[test]
fn comments_messages_and_the_manual_use_the_usual_terms() {
    assert_clean(sources().into_iter().filter(|file| !file.ends_with("tidy/wording.rs")), barred_in_source);
    assert_clean(files().into_iter().filter(|file| file.ends_with(".md")), barred_in_prose);

    for bad in ["// Starts anew.", "let text = \"the file in  force\";", "/// A Visitor's page.", "say(\"mend it\");"] {
        assert_eq!(barred_in_source(bad).len(), 1, "{bad}");
    }
    assert_eq!(barred_in_source("let detail = \"origin-broke-off\";"), []);
    assert_eq!(barred_in_source("/// A request for [`Wish`], to amend.\nfn glance(visitor: u8) { say(\"{visitor}\") }"), []);
}
