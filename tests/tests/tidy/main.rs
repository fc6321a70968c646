//! Checks the repository's structure: dependencies between crates, what a pure crate may use, the length of files,
//! and naming.
//!
//! ```text
//! sources, manifests ──> split: code | comments ──> checks, each a function over text ──> findings ──> none, or the test fails
//! ```
//!
//! Each check is also run on a planted violation, because a check that has never failed proves nothing.

mod config_modules;
mod deploy;
mod manual;
mod members;
mod node_parts;
mod wording;

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use isochrone_config::NODE;

use members::{MEMBERS, Member};

/// What the repository root may contain besides dotfiles and Cargo's own `target`.
const ROOT_ENTRIES: &[&str] = &[
    "CHANGELOG.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "benches",
    "config",
    "daemon",
    "deploy",
    "docs",
    "gossip",
    "target",
    "tests",
];

/// Paths that a pure crate must not use: I/O, threads and randomness.
const IMPURE_PATHS: &[&str] =
    &["tokio", "std::env", "std::fs", "std::io", "std::net", "std::os", "std::process", "std::thread", "rand::rng", "rand::random"];
/// Clocks and random sources, matched by the last path segment so that any import style is caught.
const IMPURE_NAMES: &[&str] = &["Instant", "SystemTime", "OsRng", "ThreadRng", "thread_rng"];

/// Directories whose code the simulator runs in virtual time from one seed. `SEEDED_EXEMPT` lists the files that may use the real clock.
const SEEDED: &[&str] = &[
    "gossip/src",
    "daemon/council/src",
    "daemon/store/src",
    "daemon/command/src",
    "daemon/listener/src",
    "daemon/http/src",
    "daemon/edge/src",
    "daemon/resp/src",
    "daemon/proxy/src",
    "daemon/node/src",
];
const SEEDED_EXEMPT: &[&str] = &[
    "daemon/http/src/system_clock.rs",           // for callers that supply no clock
    "daemon/proxy/src/upstream/dns/exchange.rs", // query IDs must be unpredictable; simulations supply their own resolver
    "gossip/src/congestion.rs",                  // quinn passes it the time as an `Instant`
    "gossip/src/emulation.rs",                   // delays real packets, on a separate thread
];
/// System clocks and unseeded randomness, which make a run impossible to replay.
const UNSEEDED: &[&str] = &["std::time::Instant", "std::time::SystemTime", "rand::rng", "rand::random", "rand::thread_rng"];

const FILE_LINES_MAX: usize = 800;

/// Vague words that are not allowed in the names of files and types.
const VAGUE_WORDS: &[&str] = &["common", "helper", "helpers", "manager", "managers", "misc", "util", "utils"];
/// Words that must not be used for a placement's epoch.
const EPOCH_SYNONYMS: &[&str] = &["generation", "term"];
/// Markers of unfinished work.
const UNFINISHED_MARKERS: &[&str] = &["TODO", "FIXME", "XXX", "HACK"];
/// File extensions. A dotted name that ends in one is a file, not a setting.
const EXTENSIONS: &[&str] = &["1", "crt", "json", "key", "md", "pem", "redb", "rs", "toml", "ts"];
/// Settings of other programs.
const FOREIGN_SETTINGS: &[&str] = &[
    "proxy.config",
    "http.request.method",
    "http.response.status_code",
    "http.route",
    "redis.call",
    "redis.io",
    "redis.log",
    "redis.setresp",
];
/// Directories that are specific to one machine or user.
const LOCAL_DIRECTORIES: &[&str] = &["home", "Users", "root", "work", "tmp/target", "tmp/iso"];

/// A violation and its line number.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    line: usize,
    what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.line, self.what)
    }
}

fn finding(line: usize, what: impl Into<String>) -> Finding {
    Finding { line, what: what.into() }
}

/// A Rust source split into code, string literals and comments. Each part keeps the original line numbers.
struct Split {
    code: String,
    quotes: String,
    comments: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LexState {
    Code,
    LineComment,
    BlockComment(usize),
    Text,
    RawText(usize),
}

impl Split {
    fn of(source: &str) -> Self {
        let chars: Vec<char> = source.chars().collect();
        let mut split = Self { code: String::new(), quotes: String::new(), comments: String::new() };
        let (mut state, mut at) = (LexState::Code, 0);
        while at < chars.len() {
            let (next, width) = step(&chars, at, state);
            let is_character = state == LexState::Code && chars[at] == '\'' && width > 1;
            let kind = if state == LexState::Code { next } else { state };
            for &c in &chars[at..at + width] {
                split.push(c, if is_character { LexState::Text } else { kind });
            }
            (state, at) = (next, at + width);
        }
        split
    }

    fn push(&mut self, c: char, state: LexState) {
        let blank = if c == '\n' { '\n' } else { ' ' };
        let is_comment = matches!(state, LexState::LineComment | LexState::BlockComment(_));
        self.code.push(if state == LexState::Code { c } else { blank });
        self.comments.push(if is_comment { c } else { blank });
        self.quotes.push(if matches!(state, LexState::Text | LexState::RawText(_)) { c } else { blank });
    }
}

/// Returns the lexer state after the token at `at`, and the token's length in characters.
fn step(chars: &[char], at: usize, state: LexState) -> (LexState, usize) {
    let is = |text: &str| chars[at..].iter().copied().take(text.len()).eq(text.chars());
    match state {
        LexState::Code => step_in_code(chars, at),
        LexState::LineComment if is("\n") => (LexState::Code, 1),
        LexState::BlockComment(depth) if is("/*") => (LexState::BlockComment(depth + 1), 2),
        LexState::BlockComment(1) if is("*/") => (LexState::Code, 2),
        LexState::BlockComment(depth) if is("*/") => (LexState::BlockComment(depth - 1), 2),
        LexState::Text if is("\\") => (LexState::Text, 2.min(chars.len() - at)),
        LexState::Text if is("\"") => (LexState::Code, 1),
        LexState::RawText(hashes) if is(&format!("\"{}", "#".repeat(hashes))) => (LexState::Code, 1 + hashes),
        _ => (state, 1),
    }
}

fn step_in_code(chars: &[char], at: usize) -> (LexState, usize) {
    let char_at = |offset: usize| chars.get(at + offset).copied();
    let starts_word = at == 0 || !is_word(chars[at - 1]) || chars[at - 1] == 'b';
    match (chars[at], char_at(1)) {
        ('/', Some('/')) => (LexState::LineComment, 2),
        ('/', Some('*')) => (LexState::BlockComment(1), 2),
        ('"', _) => (LexState::Text, 1),
        ('r', Some('"' | '#')) if starts_word => {
            let hashes = chars[at + 1..].iter().take_while(|&&c| c == '#').count();
            if char_at(1 + hashes) == Some('"') { (LexState::RawText(hashes), 2 + hashes) } else { (LexState::Code, 1) }
        }
        ('\'', Some('\\')) => {
            let width = chars[at + 3..].iter().position(|&c| c == '\'').map_or(1, |end| end + 4);
            (LexState::Code, width)
        }
        ('\'', Some(_)) if char_at(2) == Some('\'') => (LexState::Code, 3),
        _ => (LexState::Code, 1),
    }
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Every path in the code, with grouped imports expanded: `use std::{fs, net::TcpStream}` yields `std::fs` and
/// `std::net::TcpStream`.
fn paths(code: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut prefixes: Vec<String> = Vec::new();
    let mut run = String::new();
    let mut line = 1;
    for c in code.chars() {
        if is_word(c) || c == ':' {
            run.push(c);
            continue;
        }
        let prefix = prefixes.last().cloned().unwrap_or_default();
        let path = format!("{prefix}{run}").trim_start_matches(':').to_owned();
        match c {
            '{' if run.ends_with("::") => prefixes.push(path),
            _ => {
                if !run.is_empty() {
                    found.push((line, path.trim_end_matches(':').to_owned()));
                }
                match c {
                    '{' => prefixes.push(String::new()),
                    '}' => drop(prefixes.pop()),
                    '\n' => line += 1,
                    _ => {}
                }
            }
        }
        run.clear();
    }
    found
}

fn is_within(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Finds I/O, clocks and randomness, which a pure crate must not use.
fn impure_uses(source: &str) -> Vec<Finding> {
    let code = Split::of(source).code;
    let by_path = paths(&code).into_iter().filter(|(_, path)| {
        IMPURE_PATHS.iter().any(|impure| is_within(path, impure)) || path.split("::").any(|name| IMPURE_NAMES.contains(&name))
    });
    let mut findings: Vec<Finding> = by_path.map(|(line, path)| finding(line, format!("a pure crate uses {path}"))).collect();
    findings.extend(lines_with(&code, &["print!", "println!", "eprint!", "eprintln!", "dbg!"], "a pure crate prints: "));
    findings
}

/// Finds system clocks and unseeded randomness. Simulated code must have both injected.
fn unseeded_uses(source: &str) -> Vec<Finding> {
    let named = paths(&Split::of(source).code).into_iter();
    let unseeded = named.filter(|(_, path)| UNSEEDED.iter().any(|barred| is_within(path, barred)));
    unseeded.map(|(line, path)| finding(line, format!("{path} cannot be replayed from a seed"))).collect()
}

/// Finds lines that contain one of `words` as a whole word.
fn lines_with(text: &str, words: &[&str], what: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        for &word in words.iter().filter(|word| contains_word(line, word)) {
            findings.push(finding(index + 1, format!("{what}{word}")));
        }
    }
    findings
}

fn contains_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let continues = word.ends_with(is_word) && after.is_some_and(is_word);
        !continues && !before.is_some_and(is_word)
    })
}

/// Finds unfinished code and ignored tests.
fn unfinished_work(source: &str) -> Vec<Finding> {
    let split = Split::of(source);
    let mut findings = lines_with(&split.code, &["todo!", "unimplemented!", "dbg!"], "unfinished: ");
    findings.extend(lines_with(&split.comments, UNFINISHED_MARKERS, "unfinished: "));
    let ignored = split.code.lines().enumerate().filter(|(_, line)| line.contains("#[ignore"));
    findings.extend(ignored.map(|(index, _)| finding(index + 1, "an ignored test")));
    findings
}

/// Finds `select!` without `biased;`. It would poll its branches in a random order that cannot be seeded.
fn unbiased_selects(source: &str) -> Vec<Finding> {
    let code = Split::of(source).code;
    let calls = code.match_indices("select!").filter(|(at, _)| !code[..*at].chars().next_back().is_some_and(is_word));
    let random = calls.filter(|(at, name)| {
        let body = code[at + name.len()..].trim_start().trim_start_matches(['{', '(']).trim_start();
        !body.starts_with("biased;")
    });
    random.map(|(at, _)| finding(line_of(&code, at), "select! without biased;")).collect()
}

fn line_of(text: &str, at: usize) -> usize {
    text[..at].matches('\n').count() + 1
}

/// Reports a file that is too long.
fn length_violations(source: &str) -> Vec<Finding> {
    let lines = source.lines().count();
    if lines > FILE_LINES_MAX { vec![finding(lines, format!("{lines} lines in a file"))] } else { Vec::new() }
}

/// Finds vague names, and wrong words for a placement epoch.
fn bad_names(source: &str) -> Vec<Finding> {
    let split = Split::of(source);
    let mut findings = Vec::new();
    for (index, line) in split.code.lines().enumerate() {
        let words: Vec<&str> = line.split(|c: char| !is_word(c)).filter(|word| !word.is_empty()).collect();
        let named = words.windows(2).filter(|pair| ["struct", "enum", "trait", "type", "mod"].contains(&pair[0]));
        findings.extend(named.filter(|pair| is_vague_name(pair[1])).map(|pair| finding(index + 1, format!("{} is too vague", pair[1]))));
    }
    for (index, line) in source.lines().enumerate() {
        let line = line.to_lowercase();
        let wrong = EPOCH_SYNONYMS.iter().filter(|wrong| line.contains(&format!("placement {wrong}")));
        findings.extend(wrong.map(|wrong| finding(index + 1, format!("a placement has an epoch, not a {wrong}"))));
    }
    findings
}

/// Whether a snake-case or camel-case name contains a vague word.
fn is_vague_name(name: &str) -> bool {
    let mut spaced = String::new();
    for c in name.chars() {
        if c.is_uppercase() || !c.is_alphanumeric() {
            spaced.push(' ');
        }
        spaced.extend(c.to_lowercase().filter(|c| c.is_alphanumeric()));
    }
    spaced.split(' ').any(|word| VAGUE_WORDS.contains(&word))
}

/// Finds paths that exist on only one machine.
fn local_paths(text: &str) -> Vec<Finding> {
    let is_path = |line: &str, directory: &str| {
        let folder = format!("/{directory}/");
        line.match_indices(&folder).any(|(at, _)| !line[..at].ends_with(|c: char| is_word(c) || "./~-}$".contains(c)))
    };
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let directories = LOCAL_DIRECTORIES.iter().filter(|directory| is_path(line, directory));
        findings.extend(directories.map(|directory| finding(index + 1, format!("machine-specific path: /{directory}/"))));
    }
    findings
}

/// Finds forbidden dependencies in a manifest, and versions or lints that are not inherited from the workspace.
fn manifest_violations(manifest: &str, member: &Member) -> Vec<String> {
    let table: toml::Table = manifest.parse().expect("a manifest is TOML");
    let mut violations = Vec::new();
    for (name, _) in dependencies(&table, &["dependencies", "build-dependencies"]) {
        let is_internal = name.starts_with("isochrone") && name != "isochrone-ident";
        let is_listed = |listed: &[&str]| listed.contains(&name.as_str());
        if is_internal && !is_listed(member.imports) {
            violations.push(format!("{} may not import the crate {name}", member.package));
        }
        let foreign = member.crates.is_some_and(|crates| !is_listed(crates) && name != "isochrone-ident");
        if !is_internal && (foreign || is_listed(member.barred)) {
            violations.push(format!("{} may not use {name}", member.package));
        }
    }
    for (name, value) in dependencies(&table, &["dependencies", "build-dependencies", "dev-dependencies"]) {
        if value.get("workspace").and_then(toml::Value::as_bool) != Some(true) {
            violations.push(format!("{name} is not pinned in the workspace"));
        }
    }
    if table.get("lints").and_then(|lints| lints.get("workspace")).and_then(toml::Value::as_bool) != Some(true) {
        violations.push("the workspace's lints are not inherited".to_owned());
    }
    violations
}

fn dependencies(table: &toml::Table, sections: &[&str]) -> Vec<(String, toml::Value)> {
    let targets =
        table.get("target").and_then(toml::Value::as_table).into_iter().flat_map(|t| t.values()).filter_map(toml::Value::as_table);
    let tables = std::iter::once(table).chain(targets);
    let found = tables.flat_map(|table| sections.iter().filter_map(|section| table.get(*section)?.as_table()));
    found.flat_map(|section| section.iter().map(|(name, value)| (name.clone(), value.clone()))).collect()
}

/// Finds third-party crates that the workspace pins without a comment that says why.
fn unexplained_dependencies(root_manifest: &str) -> Vec<Finding> {
    let lines = root_manifest.lines().enumerate().skip_while(|(_, line)| *line != "[workspace.dependencies]").skip(1);
    let pinned = lines.take_while(|(_, line)| !line.starts_with('[')).filter(|(_, line)| line.contains(" = ") && !line.contains("path = "));
    pinned.filter(|(_, line)| !line.contains(" # ")).map(|(index, line)| finding(index + 1, format!("no reason: {line}"))).collect()
}

/// Finds mentions of settings that do not exist.
fn unknown_settings(text: &str) -> Vec<Finding> {
    let is_part = |path: &str, whole: &str| whole.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
    let is_known = |name: &str| {
        let name = name.strip_suffix("_file").unwrap_or(name);
        name == "peer.bootstrap" || NODE.keys().any(|key| is_part(key.path, name) || is_part(name, key.path))
    };
    let sections: BTreeSet<&str> = NODE.keys().filter_map(|key| key.path.split('.').next()).collect();
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let words = line.split(|c: char| !(c.is_ascii_lowercase() || c.is_ascii_digit() || "._".contains(c)));
        for word in words.map(|word| word.trim_matches('.')) {
            let Some((section, _)) = word.split_once('.') else { continue };
            let is_other = word.contains("..") || EXTENSIONS.iter().any(|extension| word.ends_with(&format!(".{extension}")));
            if sections.contains(section) && !is_other && !is_known(word) {
                findings.push(finding(index + 1, format!("there is no setting {word}")));
            }
        }
    }
    findings.retain(|finding| !FOREIGN_SETTINGS.iter().any(|foreign| finding.what.contains(foreign)));
    findings
}

/// Finds unknown settings in a source's strings and comments. Tests are skipped, because they use wrong names on purpose.
fn unknown_settings_in_source(source: &str) -> Vec<Finding> {
    let split = Split::of(source.split("#[cfg(test)]").next().unwrap_or_default());
    unknown_settings(&split.quotes).into_iter().chain(unknown_settings(&split.comments)).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is in the workspace").to_owned()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Every file of the repository, relative to its root, sorted.
fn files() -> Vec<String> {
    let mut found = Vec::new();
    let mut folders = vec![root()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a directory of the repository").map(|entry| entry.expect("an entry")) {
            let name = entry.file_name().into_string().expect("names are text");
            match entry.file_type().expect("a kind").is_dir() {
                // In a worktree, `.git` is a file.
                _ if ["target", ".git"].contains(&name.as_str()) => {}
                true => folders.push(entry.path()),
                false => found.push(entry.path().strip_prefix(root()).expect("within").display().to_string()),
            }
        }
    }
    found.sort();
    found
}

fn sources() -> Vec<String> {
    files().into_iter().filter(|file| file.ends_with(".rs")).collect()
}

/// Runs a check over files, and fails with all its findings.
fn assert_clean(files: impl IntoIterator<Item = String>, check: fn(&str) -> Vec<Finding>) {
    let mut found = Vec::new();
    for file in files {
        found.extend(check(&read(&file)).iter().map(|finding| format!("{file}:{finding}")));
    }
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn pure_crates_use_no_io_clock_or_randomness() {
    let pure: Vec<String> = MEMBERS.iter().filter(|member| member.crates.is_some()).map(|member| format!("{}/src/", member.path)).collect();
    assert_clean(sources().into_iter().filter(|file| pure.iter().any(|path| file.starts_with(path))), impure_uses);

    for bad in [
        "use tokio::sync::watch;",
        "use std::{fmt, fs};",
        "use std::{\n    collections::BTreeMap,\n    net::{IpAddr, TcpStream},\n};",
        "fn f() { std::thread::sleep(d) }",
        "use std::time::Instant;",
        "use std::time;\nfn f() -> time::SystemTime { time::SystemTime::now() }",
        "fn f() -> u64 { rand::rng().random() }",
        "fn f() { println!(\"here\") }",
    ] {
        assert!(!impure_uses(bad).is_empty(), "not caught: {bad}");
    }
    let good = "//! Knows no tokio.\nuse std::{fmt, time::Duration};\n// std::fs is not used\nfn f() -> &'static str { \"std::fs\" }\n";
    assert_eq!(impure_uses(good), []);
    assert_eq!(impure_uses("\n\nuse std::fs;")[0].line, 3);
}

#[test]
fn simulated_code_uses_an_injected_clock_and_randomness() {
    let seeded = |file: &String| SEEDED.iter().any(|folder| file.starts_with(folder)) && !SEEDED_EXEMPT.contains(&file.as_str());
    assert_clean(sources().into_iter().filter(seeded), unseeded_uses);
    assert!(SEEDED_EXEMPT.iter().all(|file| root().join(file).is_file()), "an exempt file no longer exists");

    assert!(!unseeded_uses("use std::time::{Duration, Instant};").is_empty());
    assert!(!unseeded_uses("fn f() { let n: u64 = rand::rng().random(); }").is_empty());
    assert_eq!(unseeded_uses("use std::time::Duration;\nuse tokio::time::Instant;\nuse rand::rngs::StdRng;"), []);
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let mut found = Vec::new();
    for member in MEMBERS {
        let violations = manifest_violations(&read(&format!("{}/Cargo.toml", member.path)), member);
        found.extend(violations.into_iter().map(|violation| format!("{}/Cargo.toml: {violation}", member.path)));
    }
    assert!(found.is_empty(), "\n{}", found.join("\n"));

    let manifest: toml::Table = read("Cargo.toml").parse().expect("TOML");
    let members = manifest["workspace"]["members"].as_array().expect("members");
    let mut members: Vec<&str> = members.iter().filter_map(toml::Value::as_str).collect();
    let mut known: Vec<&str> = MEMBERS.iter().map(|member| member.path).collect();
    members.sort_unstable();
    known.sort_unstable();
    assert_eq!(members, known, "a workspace member is missing from `MEMBERS`");
}

#[test]
fn a_forbidden_dependency_is_detected() {
    let member = |path| MEMBERS.iter().find(|member| member.path == path).expect("a member");
    let manifest =
        |dependency: &str| format!("[lints]\nworkspace = true\n[dependencies]\nisochrone-ident.workspace = true\n{dependency}\n");
    let wrong = [
        ("daemon/placement", "isochrone-replica.workspace = true"),
        ("daemon/replica", "tokio.workspace = true"),
        ("daemon/ident", "[target.'cfg(unix)'.dependencies]\nrand.workspace = true"),
        ("daemon/command", "isochrone-edge.workspace = true"),
        ("daemon/command", "hyper.workspace = true"),
        ("daemon/edge", "isochrone-gossip.workspace = true"),
        ("daemon/resp", "isochrone-http.workspace = true"),
        ("daemon/proxy", "isochrone-edge.workspace = true"),
        ("daemon/proxy", "quinn.workspace = true"),
        ("daemon/node", "isochrone-proxy.workspace = true"),
        ("daemon/proxy", "isochrone-node.workspace = true"),
        ("gossip", "hyper.workspace = true"),
        ("gossip", "isochrone-config.workspace = true"),
        ("daemon/store", "bytes = \"1\""),
    ];
    for (path, dependency) in wrong {
        assert_eq!(manifest_violations(&manifest(dependency), member(path)).len(), 1, "{path}: {dependency}");
    }
    assert_eq!(manifest_violations(&manifest("isochrone-placement.workspace = true"), member("daemon/council")), Vec::<String>::new());
    assert_eq!(manifest_violations("[dependencies]\n", member("gossip")).len(), 1, "lints");
}

#[test]
fn every_third_party_crate_has_a_stated_reason() {
    let findings = unexplained_dependencies(&read("Cargo.toml"));
    assert_eq!(findings, [], "in Cargo.toml");
    let planted =
        "[workspace.dependencies]\nown = { path = \"own\" }\nbytes = \"1\" # shared buffers\nleftpad = \"1\"\n[profile.dev]\ndebug = 1\n";
    assert_eq!(unexplained_dependencies(planted), [finding(4, "no reason: leftpad = \"1\"")]);
}

/// Returns the names that are not allowed in the repository root.
fn unexpected_entries<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    names.filter(|name| !name.starts_with('.') && !ROOT_ENTRIES.contains(name)).collect()
}

#[test]
fn the_repository_root_has_exactly_the_expected_entries() {
    let entries = fs::read_dir(root()).expect("the repository").map(|entry| entry.expect("an entry").file_name());
    let names: Vec<String> = entries.map(|name| name.into_string().expect("names are text")).collect();
    assert_eq!(unexpected_entries(names.iter().map(String::as_str)), Vec::<&str>::new());
    let missing: Vec<_> = ROOT_ENTRIES.iter().filter(|name| **name != "target" && !names.iter().any(|found| found == *name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
    assert_eq!(unexpected_entries(["Cargo.toml", ".ci", "notes.txt", "src"].into_iter()), ["notes.txt", "src"]);
}

#[test]
fn files_are_short() {
    assert_clean(sources(), length_violations);

    assert_eq!(length_violations(&"\n".repeat(FILE_LINES_MAX)), []);
    assert_eq!(length_violations(&"\n".repeat(FILE_LINES_MAX + 1)).len(), 1);
}

#[test]
fn no_code_is_unfinished_and_no_test_is_ignored() {
    assert_clean(sources(), unfinished_work);

    for bad in ["fn f() { todo!() }", "fn f() { unimplemented!(\"later\") }", "#[ignore = \"slow\"]\n#[test]\nfn f() {}", "#[ignore]"] {
        assert_eq!(unfinished_work(bad).len(), 1, "{bad}");
    }
    for mark in UNFINISHED_MARKERS {
        assert_eq!(unfinished_work(&format!("let x = 1; // {mark}: later")).len(), 1, "{mark}");
    }
    assert_eq!(unfinished_work("fn f() -> &'static str { \"todo!()\" } // the macro todo is not used"), []);
}

#[test]
fn every_select_is_biased() {
    assert_clean(sources(), unbiased_selects);

    assert_eq!(unbiased_selects("\ntokio::select! {\n    a = b => {}\n}"), [finding(2, "select! without biased;")]);
    assert_eq!(unbiased_selects("select! { biased; a = b => {} }"), []);
    assert_eq!(unbiased_selects("tokio::select! {\n    // in order\n    biased;\n    a = b => {}\n}"), []);
}

#[test]
fn names_are_not_vague() {
    assert_clean(sources(), bad_names);
    let vague: Vec<String> = sources().into_iter().filter(|file| file.trim_end_matches(".rs").split('/').any(is_vague_name)).collect();
    assert_eq!(vague, Vec::<String>::new());

    for bad in ["struct PeerManager;", "mod utils;", "pub(crate) trait CommonParts {}", "enum Misc {}", "type KeyHelper = u8;"] {
        assert_eq!(bad_names(bad).len(), 1, "{bad}");
    }
    for wrong in EPOCH_SYNONYMS {
        assert_eq!(bad_names(&format!("/// The Placement {wrong} of a slot.")).len(), 1, "{wrong}");
    }
    assert_eq!(bad_names("struct Utility; // a manager of nothing\nlet helper = 1;"), []);
    assert!(is_vague_name("http_util") && is_vague_name("HTTPHelper") && !is_vague_name("commonly"));
}

#[test]
fn every_setting_that_is_named_exists() {
    assert_clean(sources().into_iter().filter(|file| !file.contains("tests/")), unknown_settings_in_source);
    assert_clean(files().into_iter().filter(|file| file.ends_with(".md") && file != "CHANGELOG.md"), unknown_settings);

    for wrong in ["limits.header_bytes", "http.lisen", "log.level"] {
        assert_eq!(unknown_settings_in_source(&format!("fn f() {{ say(\"see `{wrong}`.\") }}")).len(), 1, "{wrong}");
        assert_eq!(unknown_settings_in_source(&format!("let x = {wrong}; #[cfg(test)] // {wrong}")), [], "{wrong}");
    }
    assert_eq!(unknown_settings("`http.tls.cert`, `http.tls`, auth.token, node.toml, node.region..., proxy.config.x"), []);
}

#[test]
fn no_file_contains_a_machine_specific_path() {
    let kinds = [".conf", ".html", ".md", ".rs", ".sh", ".service", ".toml", ".yaml", ".yml"];
    let is_text =
        |file: &String| kinds.iter().any(|kind| file.ends_with(kind)) || !file.rsplit('/').next().unwrap_or_default()[1..].contains('.');
    assert_clean(files().into_iter().filter(is_text), local_paths);

    for directory in LOCAL_DIRECTORIES {
        assert_eq!(local_paths(&format!("let path = \"/{directory}/someone/x\";")).len(), 1, "{directory}");
        assert_eq!(local_paths(&format!("see network/{directory}/x, ~/{directory}/x and ./{directory}/x")), [], "{directory}");
    }
}

#[test]
fn the_lexer_separates_code_comments_and_strings() {
    let source = "let a = \"x // y\"; // c \"d\"\nlet b = r#\"e \" /* f\"#; /* g /* h */ i */ let c = '\"'; let d: &'static str = '\\''; fn f() {}\n";
    let split = Split::of(source);
    assert_eq!(split.code.lines().count(), 2);
    for kept in ["let a =", "let b =", "let c =", "let d: &'static str", "fn f() {}"] {
        assert!(split.code.contains(kept), "{kept}: {}", split.code);
    }
    for blanked in ["x", "y", "e \"", "g", "h"] {
        assert!(!split.code.contains(blanked), "{blanked}: {}", split.code);
    }
    assert!(split.comments.contains("c \"d\"") && split.comments.contains("g /* h */ i"), "{}", split.comments);
    assert!(!split.comments.contains('f'));
}
