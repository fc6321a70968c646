//! Tests of import and export against a fake daemon with injected faults.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::Parser;

use super::super::args::{CliCommand, CommandLine, OutputFormat};
use super::super::failure::{CommandFailure, ExitReason};
use super::fake_daemon::{FakeDaemon, Fault};
use super::{export, import};

async fn run(fake: &FakeDaemon, line: &str) -> Result<(), CommandFailure> {
    isochrone_crypto::install_provider();
    let url = fake.url();
    let cli = CommandLine::try_parse_from(line.split(' ').chain(["--url", &url])).expect("parses");
    match cli.command {
        CliCommand::Import(args) => import(&args, OutputFormat::Text).await,
        CliCommand::Export(args) => export(&args, OutputFormat::Json).await,
        other => panic!("{other:?}"),
    }
}

struct Fixture {
    fake: FakeDaemon,
    dir: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        Self { fake: FakeDaemon::start().await, dir: tempfile::tempdir().expect("a directory") }
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().expect("text").to_owned()
    }

    fn write(&self, name: &[u8], bytes: &[u8]) {
        let path = self.dir.path().join("in").join(OsStr::from_bytes(name));
        fs::create_dir_all(path.parent().expect("a parent")).expect("made");
        fs::write(path, bytes).expect("written");
    }

    /// Imports the directory `in`, using the fixture's own journal.
    async fn import(&self, more: &str) -> Result<(), CommandFailure> {
        let line = format!("isochrone import --namespace data --dir {} --state {}{more}", self.path("in"), self.path("journal"));
        run(&self.fake, &line).await
    }

    fn writes(&self, key: &[u8]) -> Vec<String> {
        self.fake.state.lock().expect("not poisoned").writes.get(key).cloned().unwrap_or_default()
    }

    fn applied(&self) -> usize {
        self.fake.state.lock().expect("not poisoned").applied
    }
}

#[tokio::test]
async fn files_become_keys_byte_for_byte_with_their_types() {
    let fixture = Fixture::new().await;
    let large: Vec<u8> = (0..1_000_000_u32).map(|i| (i % 251) as u8).collect();
    fixture.write(b"index.html", "<p>é".as_bytes());
    fixture.write(b"img/logo.png", b"\x89PNG");
    fixture.write(b"big/blob.bin", &large);
    fixture.write(b"a b/\xff.txt", b"");
    fixture.import(" --prefix doc/ --ttl 90s").await.expect("imported");
    let html = fixture.fake.holds(b"doc/index.html").expect("there");
    assert_eq!((&html.value[..], &html.content_type[..]), ("<p>é".as_bytes(), "text/html; charset=utf-8"));
    assert_eq!(html.ttl.as_deref(), Some("90000ms"));
    assert_eq!(fixture.fake.holds(b"doc/img/logo.png").expect("there").content_type, "image/png");
    assert!(fixture.fake.holds(b"doc/big/blob.bin").expect("there").value[..] == large[..]);
    assert_eq!(fixture.fake.holds(b"doc/a b/\xff.txt").expect("there").value.len(), 0);
    run(&fixture.fake, &format!("isochrone export --namespace data --prefix doc/ --verify {}", fixture.path("in")))
        .await
        .expect("all equal");
}

#[tokio::test]
async fn a_failed_write_is_retried_with_the_same_idempotency_key_and_applied_once() {
    let fixture = Fixture::new().await;
    for name in ["a", "b", "c", "d"] {
        fixture.write(name.as_bytes(), name.as_bytes());
    }
    fixture.fake.fail(b"a", &[Fault::NothingApplied, Fault::NothingApplied]);
    fixture.fake.fail(b"b", &[Fault::AppliedButUnknown]);
    fixture.fake.fail(b"c", &[Fault::AppliedButDisconnected]);
    fixture.import("").await.expect("imported");
    assert_eq!(fixture.applied(), 4, "each applied once");
    for (key, count) in [(b"a", 3), (b"b", 2), (b"c", 2), (b"d", 1)] {
        let mut names = fixture.writes(key);
        assert_eq!(names.len(), count);
        names.dedup();
        assert_eq!(names.len(), 1, "always the same Idempotency-Key");
    }
}

#[tokio::test]
async fn a_permanent_failure_is_counted_and_not_retried() {
    let fixture = Fixture::new().await;
    fixture.write(b"good", b"1");
    fixture.write(b"large", b"2");
    fixture.fake.fail(b"large", &[Fault::TooLarge, Fault::TooLarge]);
    let failure = fixture.import("").await.expect_err("one failed");
    assert_eq!((failure.exit, &failure.detail[..]), (ExitReason::Partly, "1 of 2"));
    assert_eq!(fixture.writes(b"large").len(), 1);
    assert!(fixture.fake.holds(b"good").is_some());
}

#[tokio::test]
async fn a_second_run_writes_only_what_is_missing_or_changed() {
    let fixture = Fixture::new().await;
    fixture.write(b"kept", b"1");
    fixture.write(b"changed", b"1");
    fixture.write(b"failed", b"1");
    fixture.fake.fail(b"failed", &[Fault::TooLarge]);
    fixture.import("").await.expect_err("one failed");
    fixture.write(b"changed", b"longer");
    fixture.import(" --resume").await.expect("imported");
    assert_eq!(fixture.writes(b"kept").len(), 1);
    assert_eq!(fixture.writes(b"changed").len(), 2);
    assert_eq!(&fixture.fake.holds(b"changed").expect("there").value[..], b"longer");
    assert!(fixture.fake.holds(b"failed").is_some());
}

#[tokio::test]
async fn a_journal_from_a_former_cluster_is_ignored() {
    let (fixture, new_cluster) = (Fixture::new().await, FakeDaemon::start().await);
    fixture.write(b"a", b"1");
    fixture.import("").await.expect("imported");
    let line = format!("isochrone import --namespace data --dir {} --state {} --resume", fixture.path("in"), fixture.path("journal"));
    run(&new_cluster, &line).await.expect("imported");
    assert!(new_cluster.holds(b"a").is_some());
}

#[tokio::test]
async fn without_a_daemon_the_run_stops_early_and_can_be_resumed() {
    let fixture = Fixture::new().await;
    (0..200).for_each(|i| fixture.write(format!("{i}").as_bytes(), b"x"));
    let dead = FakeDaemon { address: "127.0.0.1:9".parse().expect("an address"), state: fixture.fake.state.clone() };
    let state = fixture.path("journal");
    let line = format!("isochrone import --namespace data --dir {} --state {state} --concurrency 4 --attempts 1", fixture.path("in"));
    let failure = run(&dead, &line).await.expect_err("no daemon is listening");
    assert_eq!(failure.exit, ExitReason::Unreachable);
    assert!(failure.to_string().contains("--resume"), "{failure}");
    fixture.import("").await.expect("imported");
    assert_eq!(fixture.applied(), 200);
}

#[tokio::test]
async fn an_export_writes_the_files_that_were_imported() {
    let fixture = Fixture::new().await;
    for name in ["a.html", "b/c.css", "b/d/e.txt", "f", "g"] {
        fixture.write(name.as_bytes(), name.as_bytes());
    }
    fixture.import(" --prefix doc/").await.expect("imported");
    fixture.fake.put(b"other", b"not mine", "text/plain");
    run(&fixture.fake, &format!("isochrone export --namespace data --prefix doc/ --dir {}", fixture.path("out"))).await.expect("exported");
    assert_eq!(fs::read(fixture.path("out/b/d/e.txt")).expect("read"), b"b/d/e.txt");
    assert_eq!(fs::read_dir(fixture.path("out")).expect("read").count(), 4, "no leftovers, nothing of others");
}

#[tokio::test]
async fn keys_that_would_leave_the_directory_are_refused_and_the_rest_is_written() {
    let fixture = Fixture::new().await;
    for key in [&b"../escaped"[..], b"/absolute", b"a/../../escaped", b"nul\0byte", b"dir//file", b"fine"] {
        fixture.fake.put(key, b"x", "text/plain");
    }
    let failure =
        run(&fixture.fake, &format!("isochrone export --namespace data --dir {}", fixture.path("out"))).await.expect_err("refused");
    assert_eq!(failure.exit, ExitReason::Partly);
    assert!(fixture.dir.path().join("out/fine").exists());
    assert!(!fixture.dir.path().join("escaped").exists());
    assert!(!Path::new("/absolute").exists());
    assert_eq!(fs::read_dir(fixture.path("out")).expect("read").count(), 1);
}

#[tokio::test]
async fn ndjson_carries_keys_values_types_and_ttls_between_clusters() {
    let (fixture, other) = (Fixture::new().await, Fixture::new().await);
    fixture.write(b"t.txt", b"text");
    fixture.write(b"\xff.bin", b"\xfe");
    fixture.import(" --ttl 60s").await.expect("imported");
    let lines = fixture.path("lines");
    run(&fixture.fake, &format!("isochrone export --namespace data --ndjson {lines}")).await.expect("exported");
    let text = fs::read_to_string(&lines).expect("read");
    assert!(
        text.starts_with(
            r#"{"op":"put","ns":"data","key":"t.txt","text":"text","content_type":"text/plain; charset=utf-8","ttl_ms":60000}"#
        ),
        "{text}"
    );
    let journal = other.path("journal");
    run(&other.fake, &format!("isochrone import --namespace data --ndjson {lines} --state {journal}")).await.expect("imported");
    assert_eq!(other.fake.state.lock().expect("not poisoned").keys, fixture.fake.state.lock().expect("not poisoned").keys);
    run(&other.fake, &format!("isochrone import --namespace data --ndjson {lines} --state {journal}")).await.expect("imported");
    assert_eq!(other.applied(), 2, "the second run skips both lines");
    run(&fixture.fake, &format!("isochrone export --namespace data --prefix t. --ndjson {lines}")).await.expect("exported");
    let text = fs::read_to_string(&lines).expect("read");
    assert!(text.lines().count() == 1 && text.contains(r#""key":"t.txt""#), "a line has the whole key: {text}");
}

#[tokio::test]
async fn the_last_line_wins_for_a_duplicate_key() {
    let fixture = Fixture::new().await;
    let (lines, journal) = (fixture.path("lines"), fixture.path("journal"));
    for texts in [&["first", "second", "first", "last"][..], &["other", "last"]] {
        let all: String = texts.iter().map(|text| format!("{{\"key\":\"a\",\"text\":\"{text}\"}}\n")).collect();
        fs::write(&lines, all).expect("written");
        for turn in ["fresh", "resumed"] {
            run(&fixture.fake, &format!("isochrone import --namespace data --ndjson {lines} --state {journal}")).await.expect("imported");
            assert_eq!(&fixture.fake.holds(b"a").expect("there").value[..], b"last", "{turn}");
        }
    }
}

#[tokio::test]
async fn a_bad_line_does_not_affect_other_lines() {
    let fixture = Fixture::new().await;
    let lines = fixture.path("lines");
    fs::write(&lines, "{\"key\":\"a\",\"text\":\"1\"}\nnonsense\n\n{\"key\":\"b\",\"base64\":\"/w==\"}").expect("written");
    let failure = run(&fixture.fake, &format!("isochrone import --namespace data --ndjson {lines} --state {}", fixture.path("j"))).await;
    assert_eq!(failure.expect_err("one failed").detail, "1 of 3");
    assert_eq!(&fixture.fake.holds(b"b").expect("there").value[..], b"\xff");
}

#[tokio::test]
async fn a_file_in_another_format_fails_once_and_nothing_is_written() {
    let fixture = Fixture::new().await;
    let lines = fixture.path("lines");
    fs::write(&lines, "[\n  {\"key\":\"a\",\"text\":\"1\"}\n]\n").expect("written");
    let failure = run(&fixture.fake, &format!("isochrone import --namespace data --ndjson {lines} --state {}", fixture.path("j"))).await;
    let failure = failure.expect_err("refused").to_string();
    assert!(failure.contains("a JSON array") && failure.contains("jq -c"), "{failure}");
    assert_eq!(fixture.applied(), 0);
}

#[tokio::test]
async fn a_comparison_finds_every_kind_of_difference() {
    let fixture = Fixture::new().await;
    for name in ["same.txt", "bytes.txt", "shorter.txt", "type.txt", "missing.txt"] {
        fixture.write(name.as_bytes(), b"abc");
    }
    fixture.import("").await.expect("imported");
    fixture.fake.put(b"bytes.txt", b"abX", "text/plain; charset=utf-8");
    fixture.fake.put(b"shorter.txt", b"ab", "text/plain; charset=utf-8");
    fixture.fake.put(b"type.txt", b"abc", "text/html");
    fixture.fake.put(b"extra.txt", b"abc", "text/plain; charset=utf-8");
    fixture.fake.state.lock().expect("not poisoned").keys.remove(&b"missing.txt"[..]);
    let failure =
        run(&fixture.fake, &format!("isochrone export --namespace data --verify {}", fixture.path("in"))).await.expect_err("they differ");
    assert_eq!((failure.exit, &failure.detail[..]), (ExitReason::Partly, "5 of 6"));
}

#[tokio::test]
async fn a_namespace_that_does_not_exist_ends_the_run_early() {
    let fixture = Fixture::new().await;
    (0..200).for_each(|i| fixture.write(format!("{i}").as_bytes(), b"x"));
    let line = format!("isochrone import --namespace nowhere --dir {} --state {}", fixture.path("in"), fixture.path("journal"));
    let failure = run(&fixture.fake, &format!("{line} --concurrency 4")).await.expect_err("refused");
    assert!(failure.exit == ExitReason::Absent && failure.detail.contains("no-such-namespace"), "{failure}");
    let failure =
        run(&fixture.fake, &format!("isochrone export --namespace nowhere --dir {}", fixture.path("out"))).await.expect_err("refused");
    assert_eq!(failure.exit, ExitReason::Absent);
}
