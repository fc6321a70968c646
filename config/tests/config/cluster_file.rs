//! The cluster file: built-in namespaces, rules, differences, secrets.
#![allow(clippy::unwrap_used)]

use isochrone_config::{ByteSize, Change, ClusterSpec, Mode, Retention, Right, Span, diff};
use isochrone_ident::{ClusterName, Namespace};

fn parse(text: &str) -> ClusterSpec {
    ClusterSpec::parse(text, "cluster.toml").unwrap()
}

fn error_text(text: &str) -> String {
    ClusterSpec::parse(text, "cluster.toml").unwrap_err().to_string()
}

fn ns(name: &str) -> Namespace {
    Namespace::new(name).unwrap()
}

const PROFILES: &str = "[[namespace]]\nname = \"profiles\"\nmode = \"eventual\"\n";

#[test]
fn an_empty_file_has_the_three_built_in_namespaces() {
    let spec = parse("");
    assert_eq!(spec, ClusterSpec::default());
    let kinds: Vec<_> = spec.namespaces().map(|n| (n.name.as_str(), n.mode, n.keeping, n.replicas)).collect();
    let expected = [
        ("cache", Mode::Eventual, Retention::Evictable, 3),
        ("data", Mode::Eventual, Retention::Durable, 3),
        ("strong", Mode::Strong, Retention::Durable, 3),
    ];
    assert_eq!(kinds, expected);
    assert_eq!((spec.replica_width(), spec.namespace(&ns("other"))), (3, None));
}

#[test]
fn a_namespace_is_declared_with_its_settings() {
    let spec = parse(&format!("{PROFILES}replicas = 5\nttl_default = \"1h\"\nttl_max = \"2h\"\nvalue_bytes = \"1MiB\"\n"));
    let profiles = spec.namespace(&ns("profiles")).unwrap();
    assert_eq!((profiles.keeping, profiles.replicas, spec.replica_width()), (Retention::Durable, 5, 5));
    assert_eq!(profiles.ttl_default, Some(Span::secs(3600)));
    let hours = |h: u64| Some(Span::secs(h * 3600).duration());
    assert_eq!([profiles.ttl(None), profiles.ttl(hours(9)), profiles.ttl(hours(2))], [hours(1), hours(2), hours(2)]);
    assert_eq!(profiles.value_bytes_max(ByteSize::mib(16)), ByteSize::mib(1));
    assert_eq!(profiles.value_bytes_max(ByteSize::kib(1)), ByteSize::kib(1));
}

#[test]
fn strong_values_have_a_smaller_size_limit_unless_the_namespace_overrides_it() {
    let spec = parse("[[namespace]]\nname = \"large\"\nmode = \"strong\"\nvalue_bytes = \"2MiB\"\n");
    let of = |name: &str, limit: u64| spec.namespace(&ns(name)).unwrap().value_bytes_max(ByteSize::kib(limit));
    assert_eq!([of("strong", 16 << 10), of("strong", 1), of("large", 16 << 10)], [1 << 10, 1, 2 << 10].map(ByteSize::kib));
    assert_eq!([of("data", 16 << 10), of("cache", 1)], [16 << 10, 1].map(ByteSize::kib));
}

#[test]
fn e10_e12_a_namespace_bounds_staleness_and_the_size_of_sets_and_may_change_both() {
    let bounded = parse(&format!("{PROFILES}max_staleness = \"30s\"\nset_members = 20\n"));
    let free = parse(PROFILES);
    let of = |spec: &ClusterSpec| spec.namespace(&ns("profiles")).cloned().unwrap();
    let seconds = |s: u64| Span::secs(s).duration();
    assert_eq!([30, 31].map(|s| of(&bounded).is_fresh_enough(seconds(s))), [true, false]);
    assert!(of(&free).is_fresh_enough(seconds(1 << 40)));
    assert_eq!([of(&bounded), of(&free)].map(|spec| spec.set_members_max(10_000)), [20, 10_000]);
    let changes = diff(&free, &bounded);
    let reported: Vec<String> = changes.iter().map(Change::to_string).collect();
    assert_eq!(reported, ["~ namespace profiles: max_staleness unset -> 30s", "~ namespace profiles: set_members unset -> 20"]);
    assert!(!changes.iter().any(Change::is_refused));
}

#[test]
fn a_built_in_namespace_may_be_listed_again_but_keeps_its_mode() {
    let spec = parse("[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\nttl_max = \"1d\"\n");
    let cache = spec.namespace(&ns("cache")).unwrap();
    assert_eq!((cache.keeping, cache.ttl(None)), (Retention::Evictable, Some(Span::secs(86_400).duration())));
    let text = error_text("[[namespace]]\nname = \"data\"\nmode = \"strong\"\n");
    assert_eq!(text, "cluster.toml:3: namespace[0].mode = \"strong\": data is built in, and its mode is always \"eventual\"");
    assert!(
        error_text("[[namespace]]\nname = \"data\"\nmode = \"eventual\"\nkind = \"evictable\"\n")
            .contains("its kind is always \"durable\"")
    );
}

#[test]
fn errors_are_reported_with_their_lines() {
    for (text, expected) in [
        (format!("{PROFILES}{PROFILES}"), "cluster.toml:5: namespace[1].name = \"profiles\": namespace[0].name has that value already"),
        (
            "[[namespace]]\nname = \"isochrone-locks\"\nmode = \"strong\"\n".into(),
            "cluster.toml:2: namespace[0].name = \"isochrone-locks\": names that begin with isochrone- are reserved",
        ),
        (format!("{PROFILES}replicas = 33\n"), "cluster.toml:4: namespace[0].replicas = 33: must be a whole number from 1 to 32"),
        (format!("{PROFILES}replicas = 3\nreplicas_per_region = 2\n"), "cluster.toml:4: namespace[0].replicas = 3: must be a multiple"),
        (format!("{PROFILES}regions = []\n"), "cluster.toml:4: namespace[0].regions = []: must list a region"),
        (format!("{PROFILES}follow_traffic = true\nreplicas_per_region = 1\n"), "follow_traffic = true: has no effect"),
        (format!("{PROFILES}stay_in_regions = true\n"), "stay_in_regions = true: needs a list of regions"),
        ("[[namespace]]\nname = \"strong\"\nmode = \"strong\"\nregions = [\"eu\"]\nstay_in_regions = true\n".into(), "strong is built in"),
        (format!("{PROFILES}replica = 3\n"), "cluster.toml:4: namespace[0].replica = 3: unknown key; did you mean replicas?"),
        (
            format!("{PROFILES}ttl_default = \"2h\"\nttl_max = \"1h\"\n"),
            "cluster.toml:4: namespace[0].ttl_default = \"2h\": must not be above ttl_max",
        ),
        ("[[namespace]]\nmode = \"strong\"\nname = \"x\"\nkind = \"evictable\"\n".into(), "cluster.toml:4: namespace[0].kind"),
        (
            "[[namespace]]\nname = \"x\"\nmode = \"strong\"\nset_members = 5\n".into(),
            "cluster.toml:4: namespace[0].set_members = 5: a strong",
        ),
        (format!("{PROFILES}max_staleness = 30\n"), "cluster.toml:4: namespace[0].max_staleness = 30: must be a time from"),
        ("[[namespace]]\nname = \"x\"\n".into(), "cluster.toml:1: namespace[0].mode: has no default"),
        ("[[namespaces]]\n".into(), "cluster.toml:1: namespaces: unknown key; did you mean namespace?"),
        ("tokens = [{ sha256 = \"hunter2\" }]\n".into(), "cluster.toml:1: tokens: unknown key; did you mean token?"),
        ("namespaces = 1\n".into(), "cluster.toml:1: namespaces = 1: unknown key; did you mean namespace?"),
        ("cluster = \"Not A Name\"\n".into(), "cluster.toml:1: cluster = \"Not A Name\": must be a name"),
        (
            "[[namespace]]\nname = \"Bad Name\"\nmode = \"weak\"\n".into(),
            "cluster.toml:3: namespace[0].mode = \"weak\": must be one of \"eventual\", \"strong\"",
        ),
    ] {
        let reported = error_text(&text);
        assert!(reported.contains(expected), "{text} gave {reported}");
    }
}

#[test]
fn the_file_may_name_the_cluster_that_it_is_for() {
    let (ours, theirs) = (ClusterName::new("ours").unwrap(), ClusterName::new("theirs").unwrap());
    let spec = parse("cluster = \"ours\"\n");
    assert!(spec.is_for(&ours) && !spec.is_for(&theirs) && parse("").is_for(&theirs));
}

#[test]
fn a_dry_run_lists_every_difference() {
    let token = |name: &str, right: &str, digit: &str| {
        let sum = digit.repeat(64);
        format!("[[token]]\nname = \"{name}\"\nsha256 = \"{sum}\"\nrights = [{{ namespace = \"*\", allow = [\"{right}\"] }}]\n")
    };
    let old = parse(&format!("{PROFILES}{}{}", token("a", "read", "1"), token("b", "read", "2")));
    let new = parse(&format!(
        "[[namespace]]\nname = \"carts\"\nmode = \"strong\"\nreplicas = 5\n[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\nttl_default = \"1h\"\n{}{}",
        token("a", "write", "1"),
        token("c", "admin", "3")
    ));
    let reported: Vec<String> = diff(&old, &new).iter().map(Change::to_string).collect();
    let expected = [
        "~ namespace cache: ttl_default unset -> 1h",
        "+ namespace carts (mode strong, kind durable, replicas 5)",
        "- namespace profiles (all of its keys are deleted)",
        "~ replicas placed for each slot 3 -> 5 (data moves)",
        "~ token a",
        "+ token c",
        "- token b",
    ];
    assert_eq!(reported, expected);
    assert!(diff(&new, &new).is_empty());
}

#[test]
fn a_namespace_that_is_declared_or_built_in_cannot_be_listed_as_removed() {
    for (name, why) in [("profiles", "also declared"), ("data", "built in"), ("isochrone-locks", "built in")] {
        let text = format!("# ours\nremoved_namespaces = [\"old\", \"{name}\"]\n{PROFILES}");
        let problems = ClusterSpec::parse(&text, "cluster.toml").unwrap_err().to_string();
        assert!(problems.contains("cluster.toml:2") && problems.contains(&format!("{name} is {why}")), "{problems}");
    }
}

#[test]
fn a_change_of_the_removed_namespaces_alone_is_a_change() {
    let listed = parse("removed_namespaces = [\"profiles\"]");
    let reported = |old: &ClusterSpec, new: &ClusterSpec| diff(old, new).iter().map(Change::to_string).collect::<Vec<_>>();
    assert_eq!(reported(&parse(PROFILES), &listed), ["- namespace profiles (all of its keys are deleted)"]);
    assert_eq!(reported(&listed, &parse("")), ["~ namespace profiles: removed true -> false"]);
    assert_eq!(reported(&parse(""), &listed), ["~ namespace profiles: removed false -> true"]);
}

#[test]
fn a_change_of_mode_is_refused() {
    let changes = diff(&parse(PROFILES), &parse(&PROFILES.replace("eventual", "strong")));
    assert!(changes.iter().any(Change::is_refused));
    assert!(changes[0].to_string().contains("mode eventual -> strong is refused"));
    assert!(!diff(&parse(""), &parse(PROFILES)).iter().any(Change::is_refused));
}

#[test]
fn a_hash_named_by_a_file_is_filled_in_before_the_council_gets_the_text() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    let sum = "ef".repeat(32);
    std::fs::write(dir.path().join("b.sum"), &sum).unwrap();
    let token = |name: &str, line: &str| {
        format!("[[token]] # {name}\nname = \"{name}\"\n{line}\nrights = [{{ namespace = \"data\", allow = [\"read\"] }}]\n")
    };
    let text = format!("{}{}", token("a", &format!("sha256 = \"{}\"", "1".repeat(64))), token("b", "sha256_file = \"b.sum\" # kept"));
    std::fs::write(&path, &text).unwrap();
    let (spec, filled) = ClusterSpec::read(&path).unwrap();
    assert_eq!(filled, text.replace("sha256_file = \"b.sum\"", &format!("sha256 = \"{sum}\"")));
    assert_eq!(ClusterSpec::parse(&filled, "council").unwrap(), spec);
    assert!(spec.tokens[1].allows(&ns("data"), Right::Read) && !spec.tokens[1].allows(&ns("cache"), Right::Read));
    let refused = error_text(&text);
    assert!(refused.contains("cluster.toml:7: token[1].sha256_file = \"b.sum\": this text is read by every daemon"), "{refused}");
}

#[test]
fn the_monitor_right_is_granted_on_all_namespaces_and_allows_nothing_in_them() {
    let file = |namespace: &str, allow: &str| {
        format!("[[token]]\nname = 'ops'\nsha256 = '{}'\nrights = [{{ namespace = '{namespace}', allow = [{allow}] }}]\n", "1".repeat(64))
    };
    let token = |namespace, allow| parse(&file(namespace, allow)).tokens.remove(0);
    let monitor = token("*", "'monitor'");
    assert!(monitor.is_monitor());
    assert!([Right::Read, Right::Write, Right::Admin].iter().all(|right| !monitor.allows(&ns("data"), *right)));
    let all = token("*", "'read', 'write', 'admin', 'monitor'");
    assert!(all.is_monitor() && all.allows_everywhere(Right::Write));
    assert!(!token("*", "'read', 'admin'").is_monitor() && !token("isochrone-monitor", "'read'").is_monitor());
    let refused = error_text(&file("data", "'monitor'"));
    assert!(refused.contains("token `ops` has the right \"monitor\" on `data`"), "{refused}");
}

#[test]
fn a_file_that_was_pasted_and_saved_as_utf_16_is_applied_as_plain_toml() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let pasted = "\u{feff}```toml\r\n[[namespace]]\r\nname\u{a0}= \u{201c}shop\u{201d}\r\nmode = \"strong\"\r\n```";
    std::fs::write(&file, pasted.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).expect("writes");
    let (_, text) = ClusterSpec::read(file.path()).expect("reads");
    assert_eq!(text, "\r\n[[namespace]]\r\nname = \"shop\"\r\nmode = \"strong\"\r\n");
}

#[test]
fn only_an_evictable_namespace_chooses_what_it_evicts_and_whether_it_uses_the_disk() {
    let settings = "evict = \"expiring\"\ndisk = false\n";
    let text = format!("[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\n{settings}");
    let reported: Vec<String> = diff(&parse(""), &parse(&text)).iter().map(ToString::to_string).collect();
    assert_eq!(reported, ["~ namespace cache: evict all -> expiring", "~ namespace cache: disk true -> false"]);
    assert_eq!(parse(&text).required_level(&text).map(|(level, _)| level), Some(8));
    let problems = ClusterSpec::parse(&format!("{PROFILES}{settings}"), "cluster.toml").expect_err("it is durable");
    assert_eq!(problems.to_string().matches("applies only to an evictable namespace").count(), 2, "{problems}");
}

#[test]
fn only_a_strong_namespace_has_read_leases() {
    let parse = |mode| ClusterSpec::parse(&format!("[[namespace]]\nname = 'flags'\nmode = '{mode}'\nread_leases = true\n"), "cluster.toml");
    assert!(parse("strong").unwrap().replication(&"flags".parse().unwrap()).has_read_leases);
    assert!(parse("eventual").unwrap_err().to_string().contains("applies only to a strong namespace"));
}

#[test]
fn only_an_evictable_namespace_replicates_keys_and_any_eventual_one_turns_compression_off() {
    let settings = "replicate = \"keys\"\ncompress = false\n";
    let text = format!("[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\n{settings}");
    let reported: Vec<String> = diff(&parse(""), &parse(&text)).iter().map(ToString::to_string).collect();
    assert_eq!(reported, ["~ namespace cache: replicate values -> keys", "~ namespace cache: compress true -> false"]);
    assert_eq!(parse(&text).required_level(&text).map(|(level, _)| level), Some(9));
    let problems = |mode: &str| {
        let text = format!("[[namespace]]\nname = \"other\"\nmode = \"{mode}\"\n{settings}");
        ClusterSpec::parse(&text, "cluster.toml").expect_err("it is durable").to_string()
    };
    assert!(problems("eventual").contains("applies only to an evictable namespace") && !problems("eventual").contains("compressed"));
    assert!(problems("strong").contains("never compressed"));
}
