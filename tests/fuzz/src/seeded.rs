//! The short form: every target runs its seeds and a fixed sequence of mutations of them.

use std::collections::BTreeSet;
use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// Separators, and numbers at the limits of their types.
#[rustfmt::skip]
const TOKENS: &[&[u8]] = &[
    b"\r\n", b"\n", b" ", b"\t", b",", b";", b"=", b"\"", b"\\", b"/", b"/../", b"#", b"%", b"%2f", b"-", b"*", b":", b"(", b"|", b"\0",
    b"\xc3\xa9", b"\xff", b"0", b"65536", b"4294967296", b"18446744073709551615", b"18446744073709551616", b"ffffffffffffffff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
];

/// Defines a test for each target, with the number of mutations that takes it about a tenth of a second.
macro_rules! targets {
    ($($name:ident: $mutations:expr,)*) => {
        const NAMES: &[&str] = &[$(stringify!($name)),*];
        $(#[test]
        fn $name() {
            run(stringify!($name), crate::$name, $mutations);
        })*
    };
}

targets! {
    accept_encoding: 1000,
    api_fast_path: 300,
    api_request: 300,
    cache_tags: 1000,
    esi_template: 500,
    fragment_http2: 200,
    fragment_path: 200,
    freshness: 300,
    http1_chunked: 400,
    http1_request: 400,
    http1_response: 400,
    http3_frames: 1000,
    http_date: 1000,
    jwks: 100,
    jwt: 300,
    origin_response: 60,
    peer_message: 60,
    percent_encoding: 1000,
    proxy_protocol: 1000,
    purge_request: 300,
    purge_tag_regex: 200,
    range: 1000,
    redis_request: 300,
    route: 400,
    session_token: 1000,
    signed_url: 500,
    text_encoding: 1000,
}

/// The entries of a directory of this crate, sorted.
fn entries(directory: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory)).expect("the directory exists");
    entries.map(|entry| entry.expect("an entry").path()).collect::<BTreeSet<_>>().into_iter().collect()
}

fn stem(path: &Path) -> &str {
    path.file_stem().and_then(|stem| stem.to_str()).expect("a UTF-8 file name")
}

fn run(name: &str, target: fn(&[u8]) -> Option<()>, mutations: u32) {
    let check = |input: &[u8]| catch_unwind(|| target(input)).unwrap_or_else(|_| panic!("{name} failed on b\"{}\"", input.escape_ascii()));
    let mut seeds = Vec::new();
    for path in entries(&format!("seeds/{name}")) {
        let seed = fs::read(&path).expect("a readable seed");
        assert!(check(&seed).is_some() || stem(&path).starts_with("invalid"), "{} does not reach the checks", path.display());
        seeds.push(seed);
    }
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..mutations {
        let mut input = seeds.choose(&mut random).expect("a seed").clone();
        (0..random.random_range(1..=4)).for_each(|_| mutate(&mut input, &seeds, &mut random));
        check(&input);
    }
}

/// Replaces a range, which may be empty, with nothing, a byte, a token or part of a seed.
fn mutate(input: &mut Vec<u8>, seeds: &[Vec<u8>], random: &mut StdRng) {
    let start = random.random_range(0..=input.len());
    let end = input.len().min(start + *[0, 0, 1, 1, 1, 2, 8, 40].choose(random).expect("a length"));
    let replacement = match random.random_range(0..5) {
        0 => Vec::new(),
        1 => vec![random.random()],
        2 | 3 => TOKENS.choose(random).expect("a token").to_vec(),
        _ => {
            let seed = seeds.choose(random).expect("a seed");
            seed.iter().copied().skip(random.random_range(0..=seed.len())).take(random.random_range(1..60)).collect()
        }
    };
    input.splice(start..end, replacement);
}

#[test]
fn every_target_has_seeds_a_test_and_a_cargo_fuzz_binary() {
    let manifest = include_str!("../Cargo.toml");
    for directory in ["seeds", "fuzz_targets"] {
        assert_eq!(entries(directory).iter().map(|path| stem(path)).collect::<Vec<_>>(), NAMES, "{directory}");
    }
    assert_eq!(NAMES.iter().find(|name| !manifest.contains(&format!("fuzz_targets/{name}.rs"))), None);
}
