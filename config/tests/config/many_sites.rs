//! Large cluster files, which releases can read a file, and origins that are renamed or removed.
#![allow(clippy::unwrap_used)]

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use isochrone_config::{Change, ClusterSpec, FILE_BYTES_MAX, diff, reveal_origins, stored_text};

fn parse(text: &str) -> ClusterSpec {
    ClusterSpec::parse(text, "cluster.toml").unwrap_or_else(|problems| panic!("{problems}"))
}

fn origin(hosts: &str, more: &str) -> String {
    format!("[[origin]]\nhosts = {:?}\nupstreams = \"http://app\"\n{more}\n", hosts.split(' ').collect::<Vec<_>>())
}

/// Sites whose host names and purge keys are random, and so do not compress.
fn ordinary_sites(count: u64) -> String {
    let random = |seed: u64| format!("{:016x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(seed));
    let site = |number: u64| {
        let (host, key) = (random(5 * number), (1..5).map(|part| random(5 * number + part)).collect::<String>());
        origin(&format!("{host}.example www.{host}.example"), &format!("preset = \"wordpress\"\npurge.key_sha256 = \"{key}\"\n"))
    };
    (0..count).map(site).collect()
}

#[test]
fn ten_thousand_sites_fit_into_the_council_and_older_releases_still_see_the_namespaces() {
    let namespace = "[[namespace]]\nname = \"orders\"\nmode = \"strong\"";
    let text = format!("cluster = \"c\"\n{}{namespace}", ordinary_sites(10_000));
    let (spec, stored) = ClusterSpec::default().prepare_next(&text, "cluster.toml").unwrap();
    assert!(text.len() as u64 > FILE_BYTES_MAX && stored.len() as u64 <= FILE_BYTES_MAX);
    assert!(reveal_origins(&stored) == text && spec.sites().len() == 10_000);
    assert_eq!(stored.parse::<toml::Table>().unwrap(), format!("cluster = \"c\"\n{namespace}").parse().unwrap());
    assert_eq!(spec.required_level(&stored), Some((2, "a cluster file above 1 MiB".to_owned())));
    let next = spec.parse_next(&stored, "council").unwrap();
    assert!(spec.sites().iter().zip(next.sites()).all(|(before, after)| std::sync::Arc::ptr_eq(before, after)));
}

#[test]
fn a_file_that_does_not_compress_enough_is_refused_with_both_sizes() {
    let comments = ordinary_sites(24_000).replace("[[origin]]\n", "").replace('\n', "\n#");
    let error = stored_text(&origin("a.test", &format!("#{comments}"))).unwrap_err();
    assert!(error.contains("With its origins compressed it has 1") && error.contains("the limit is 1048576"), "{error}");
}

#[test]
fn a_large_file_has_its_references_inlined_without_being_validated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    std::fs::write(dir.path().join("key"), "ab".repeat(32)).unwrap();
    std::fs::write(dir.path().join("page"), "<p>").unwrap();
    let references = origin("a.test", "purge.key_sha256_file = \"key\"") + &origin("b.test", "errors.503 = \"page\"");
    std::fs::write(&path, &references).unwrap();
    assert_eq!(ClusterSpec::read_large(&path), None);
    let (inlined, rest) = (ClusterSpec::read(&path).unwrap().1, ordinary_sites(1024) + &origin("c.test", "tries = \"many\""));
    std::fs::write(&path, references + &rest).unwrap();
    assert!(ClusterSpec::read_large(&path) == Some(inlined + &rest));
}

#[test]
fn only_what_the_user_wrote_raises_the_level() {
    let needs = |text: &str| parse(text).required_level(&stored_text(text).unwrap());
    for (settings, expected) in [
        ("preset = \"magento\"\nerrors.503 = \"<p>\"\nrequest.set.esi = \"on\"\n[[origin.rule]]\nmatch.path = \"/\"", None),
        ("cache.authorization = \"cache\"", Some((1, "the setting `cache.authorization`"))),
        ("cache.slices = false\nesi = \"off\"", Some((2, "the setting `esi`"))),
        ("[[origin.rule]]\n[[origin.rule]]\nkey.drop_cookies = []", Some((2, "the setting `key.drop_cookies`"))),
        ("[[origin.rule]]\nbypass.cookies = \"@unkeyed\"", Some((2, "`@unkeyed` in `bypass.cookies`"))),
        ("host = 'a'\nredirect = 'https://{host}{path}'\nrequest.set.a = '$scheme {b}'", None),
        ("[[origin.rule]]\nhost = 'a'", Some((7, "`host` in a rule"))),
        ("redirect = '{scheme}://a'", Some((7, "the placeholders in `redirect`"))),
        ("request.set.a = '{host}'", Some((7, "the placeholders in `request.set`"))),
        ("preset = \"django\"", Some((2, "the preset `django`"))),
        (&"[[origin.rule]]\n".repeat(1025), Some((1, "more than 1024 rules of one origin"))),
    ] {
        let expected = expected.map(|(level, feature)| (level, format!("{feature} (origin b.test)")));
        assert_eq!(needs(&(origin("a.test", "") + &origin("b.test", settings))), expected, "{settings}");
    }
    for (url, level) in
        [("unix:/run/a.sock", Some(2)), ("h2c://unix:/a:/b", Some(2)), ("http://app.:80", Some(2)), ("http://unix:80", None)]
    {
        assert_eq!(needs(&origin("a.test", "").replace("http://app", url)).map(|(level, _)| level), level, "{url}");
    }
    assert_eq!((needs(&ordinary_sites(1024)), needs(&ordinary_sites(1025))), (None, Some((1, "more than 1024 origins".to_owned()))));
}

#[test]
fn only_hosts_that_lose_their_origin_are_said_to_get_421() {
    let old = parse(&(origin("a.test www.a.test", "") + &origin("b.test", "")));
    let lines = |text: String| {
        let new = parse(&text);
        Change::describe(&diff(&old, &new), &old, &new)
    };
    let with_b = |hosts: &str, more: &str| lines(origin(hosts, more) + &origin("b.test", ""));
    assert_eq!(
        with_b("a.test www.a.test", "name = \"blog\"\ntries = 3"),
        ["~ origin a.test: name \"a.test\" -> \"blog\" (its cached responses are fetched again)", "~ origin a.test: tries 2 -> 3"]
    );
    assert!(with_b("www.a.test a.test", "")[0].starts_with("~ origin a.test: name \"a.test\" -> \"www.a.test\""));
    assert_eq!(with_b("*.a.test", "")[1], "- origin a.test (requests for a.test get 421)");
    assert_eq!(with_b("*", "")[1], "- origin a.test (other origins serve its hosts)");
    assert_eq!(lines(origin("b.test a.test www.a.test", ""))[1], "- origin a.test (other origins serve its hosts)");
    assert_eq!(lines(origin("b.test", "")), ["- origin a.test (requests for its hosts get 421)"]);
}
