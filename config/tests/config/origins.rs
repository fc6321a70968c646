//! The origins of the cluster file: their syntax and their validation errors.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use isochrone_config::{
    BalanceSpec, ByteSize, CLUSTER, CacheProfile, Change, ClusterSpec, HealthSpec, KeySpec, Kind, OriginSpec, QueryKeySpec, RuleSpec,
    SetCookieSpec, SiteList, UpstreamSpec, diff,
};

fn parse(text: &str) -> ClusterSpec {
    ClusterSpec::parse(text, "cluster.toml").unwrap_or_else(|problems| panic!("{text}\n{problems}"))
}

fn error_text(text: &str) -> String {
    ClusterSpec::parse(text, "cluster.toml").unwrap_err().to_string()
}

const SHOP: &str = "[[origin]]\nhosts = \"shop.example\"\nupstreams = \"http://app:3000\"\n";

/// Parses a file with one origin plus these extra lines.
fn shop(lines: &str) -> OriginSpec {
    parse(&format!("{SHOP}{lines}\n")).origins()[0].clone()
}

fn minutes(count: u64) -> Duration {
    Duration::from_secs(count * 60)
}

#[test]
fn two_lines_make_an_origin_with_the_defaults() {
    let upstream = UpstreamSpec { url: "http://app:3000".into(), weight: 1, backup: false };
    let expected =
        OriginSpec { name: "shop.example".into(), hosts: vec!["shop.example".into()], upstreams: vec![upstream], ..OriginSpec::default() };
    assert_eq!(shop(""), expected);
    assert!(parse("").origins().is_empty());
}

#[test]
fn a_shop_is_written_in_twenty_lines() {
    let spec = parse(
        r#"
[[origin]]
hosts = ["shop.example", "www.shop.example"]
upstreams = ["https://app-1.internal:8443", { url = "https://app-2.internal:8443", weight = 3 }]
health = "/health"
purge = { clients = ["10.0.0.0/16"] }
stale = { while_revalidate = "1min", if_error = "1d" }

[[origin.rule]]
match = { path = "/api/*", cookie = "session" }
cache = "off"

[[origin.rule]]
match = { path = "/media/*" }
cache = { ttl = "30d", browser_ttl = "1h", set_cookie = "strip", ttl_status = { 404 = "10s" } }
key = { query = { only = ["v", "w"] }, cookies = [] }
"#,
    );
    let shop = &spec.origins()[0];
    assert_eq!((shop.hosts.len(), shop.upstreams[0].weight, shop.upstreams[1].weight), (2, 1, 3));
    let health = HealthSpec { path: "/health".into(), every: Duration::from_secs(5), timeout: Duration::from_secs(2), down: 2, up: 2 };
    assert_eq!((shop.health.as_ref(), &shop.purge_clients), (Some(&health), &vec!["10.0.0.0/16".to_owned()]));
    assert_eq!((shop.route.stale_while_revalidate, shop.route.stale_if_error), (Some(minutes(1)), Some(minutes(1440))));
    let [api, media] = &shop.rules[..] else { panic!("{:?}", shop.rules) };
    assert_eq!((api.line, &api.when.path, &api.when.cookie), (Some(9), &vec!["/api/*".to_owned()], &vec!["session".to_owned()]));
    assert_eq!((api.route.cache, media.route.cache, media.route.ttl), (Some(false), Some(true), Some(minutes(30 * 1440))));
    assert_eq!((media.route.set_cookie, media.route.ttl_status[&404]), (Some(SetCookieSpec::Strip), Duration::from_secs(10)));
    assert_eq!(media.route.key.query, Some(QueryKeySpec::Only(vec!["v".into(), "w".into()])));
    assert_eq!((&media.route.key.cookies, &api.route.key.cookies), (&Some(Vec::new()), &None));
}

#[test]
fn each_setting_has_a_short_form_and_a_long_one() {
    for (short, long) in [
        ("health = \"/up\"", "health = { path = \"/up\" }"),
        ("cache = \"off\"", "cache = { mode = \"off\" }"),
        ("maintenance = true", "maintenance = { allow = [] }"),
        ("key.query = \"all\"", "key = { query = { mode = \"all\" } }"),
        ("key.cookies = \"a\"", "[origin.key]\ncookies = [\"a\"]"),
        ("[[origin.rule]]\nmatch.path = \"/a\"", "rule = [{ match = { path = [\"/a\"] } }]"),
    ] {
        assert_eq!(shop(short), shop(long), "{short}");
    }
}

#[test]
fn keywords_map_to_their_enum_variants() {
    let shop = shop(
        "profile = \"rfc9111\"\nbalance = \"cookie:SID\"\nmaintenance = { allow = \"192.0.2.7\" }\ncache.object_bytes = \"1MiB\"\n\
         request = { set = { X-Site = \"shop\" }, remove = [\"X-Debug\"] }\ntls = { cert = \"/a\", key = \"/b\" }\n\
         key.query = { drop = \"@marketing\" }",
    );
    assert_eq!((shop.profile, &shop.transfer.balance), (CacheProfile::Rfc9111, &BalanceSpec::Cookie("SID".into())));
    assert_eq!((shop.maintenance, &shop.maintenance_allow[..]), (true, &["192.0.2.7".to_owned()][..]));
    assert_eq!(shop.route.object_bytes, Some(ByteSize::mib(1)));
    let fields: Vec<(&str, &str)> = shop.route.request_fields.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    assert_eq!(fields, [("x-debug", ""), ("x-site", "shop")]);
    assert_eq!(shop.transfer.client_certificate, Some(("/a".into(), "/b".into())));
    assert_eq!(shop.route.key.query, Some(QueryKeySpec::Drop(vec!["@marketing".into()])));
}

/// A non-default value for a key, as TOML.
fn other_value(key: &KeySpec) -> String {
    match key.kind {
        Kind::Bool => (key.default != Some("true")).to_string(),
        Kind::Integer { min, max } => if key.default == Some(&max.to_string()) { min } else { max }.to_string(),
        Kind::Choice(words) => format!("{:?}", words.iter().rev().find(|word| key.default != Some(word)).unwrap()),
        Kind::Span { max, .. } => format!("\"{max}\""),
        Kind::Code(codes) => codes[0].to_string(),
        _ if key.path == "balance" => "\"client\"".to_owned(),
        _ if key.example.starts_with("kv:") => format!("{:?}", key.example),
        _ if key.path == "allow" || key.path == "clients" => "\"192.0.2.1\"".to_owned(),
        _ if key.path == "remove" => "\"X-Debug\"".to_owned(),
        _ if key.example.is_empty() => "\"OTHER\"".to_owned(),
        _ if key.example.starts_with(['{', '[', '"']) => key.example.to_owned(),
        _ => format!("{:?}", key.example.split(',').next().unwrap()),
    }
}

/// A table of fields as TOML, with and without one optional field.
struct Variant {
    name: &'static str,
    with: String,
    without: String,
}

fn variants(fields: &'static [KeySpec]) -> Vec<Variant> {
    let assigned = |field: &KeySpec, value: &str| format!("{} = {value}", field.path);
    let given: Vec<String> = fields.iter().filter(|field| field.required).map(|field| assigned(field, &other_value(field))).collect();
    let table = |more: Option<String>| given.iter().cloned().chain(more).collect::<Vec<_>>().join(", ");
    let mut all = Vec::new();
    for field in fields.iter().filter(|field| !field.required) {
        let outer = |inner: &str| table(Some(assigned(field, &in_kind(&field.kind, inner))));
        let inner = variants(field.kind.fields());
        if inner.is_empty() {
            all.push(Variant { name: field.path, with: table(Some(assigned(field, &other_value(field)))), without: table(None) });
        }
        all.extend(inner.into_iter().map(|v| Variant { name: v.name, with: outer(&v.with), without: outer(&v.without) }));
    }
    all
}

fn in_kind(kind: &Kind, fields: &str) -> String {
    if matches!(kind, Kind::Table { .. }) { format!("{{ {fields} }}") } else { format!("[{{ {fields} }}]") }
}

#[test]
fn every_key_of_an_origin_has_an_effect() {
    let file = |fields: &str| {
        let has_upstreams = fields.split('{').next().unwrap().contains("upstreams");
        let upstreams = if has_upstreams { "" } else { ", upstreams = 'http://app'" };
        ClusterSpec::parse(&format!("origin = [{{ {fields}{upstreams} }}]\n"), "cluster.toml")
    };
    let all = variants(CLUSTER.key("origin").unwrap().kind.fields());
    let mut seen: Vec<ClusterSpec> = Vec::new();
    for Variant { name, with, without } in &all {
        // A certificate without its key, or the reverse, is rejected.
        let with = match *name {
            "cert" => with.replace("cert =", "key = \"/k\", cert ="),
            "key" => with.replace("key = \"", "cert = \"/c\", key = \""),
            "backup" => with.replace("upstreams = [{", "upstreams = ['http://main', {"),
            "pass_credentials" => with.replace("pass_credentials", "forward = \"http://a\", pass_credentials"),
            // Certificates on demand need a host with `*`.
            "ask" | "allow" if with.contains("acme") => with.replace("hosts = \"", "hosts = \"*.").replace("hosts = [\"", "hosts = [\"*."),
            _ => with.clone(),
        };
        let spec = file(&with).unwrap();
        // A query table and `access` need at least one field.
        assert!(file(without).is_ok() || with.contains("query") || with.contains("access = "), "{without}");
        let has_effect = file(without).map_or(true, |plain| plain.site_list() != spec.site_list());
        assert!(has_effect && seen.iter().all(|other| other.site_list() != spec.site_list()), "{with} changes nothing of its own");
        assert_eq!(&spec.shared_sites().iter().collect::<SiteList>(), spec.site_list(), "{with} is lost in the released types");
        // Several settings can be turned off, which gives the same site each time.
        seen.extend((*name != "on").then_some(spec));
    }
    assert!(all.len() > 90, "{}", all.len());
}

#[test]
fn c3_mistakes_at_any_depth_are_told_with_line_value_and_nearest_key() {
    for (lines, expected) in [
        ("helth = \"/up\"", "cluster.toml:4: origin[0].helth = \"/up\": unknown key; did you mean health?"),
        ("ttl = \"1h\"", "cluster.toml:4: origin[0].ttl = \"1h\": unknown key; did you mean cache.ttl?"),
        ("cache = { tll = \"1h\" }", "cluster.toml:4: origin[0].cache.tll = \"1h\": unknown key; did you mean ttl?"),
        ("cache = \"never\"", "origin[0].cache = \"never\": must be one of \"on\", \"off\"; or a table with the fields mode, ttl,"),
        ("cache.ttl = 60", "origin[0].cache.ttl = 60: must be a time from"),
        ("cache = { ttl_status = { 40 = \"1s\" } }", "origin[0].cache.ttl_status.40: this name must be a status code such as 404"),
        (
            "health = 3",
            "origin[0].health = 3: must be a path that begins with a slash, such as \"/health\"; or a table with the fields path",
        ),
        ("health = { every = \"1s\" }", "cluster.toml:4: origin[0].health.path: has no default and was not given"),
        ("[[origin.rule]]\npath = \"/a\"", "cluster.toml:5: origin[0].rule[0].path = \"/a\": unknown key; did you mean match.path?"),
        (
            "[[origin.rule]]\nmatch = { path = \"api/*\" }",
            "cluster.toml:5: origin[0].rule[0].match.path = \"api/*\": must be a glob such as \"/media/*\"",
        ),
        (
            "[[origin.rule]]\nmatch = { client = [\"10.0.0.0/8\",\n\"x\"] }",
            "cluster.toml:6: origin[0].rule[0].match.client[1] = \"x\": must be",
        ),
        ("redirect = \"https://{hots}{path}\"", "with the placeholders {host}, {path}, {query}"),
        ("cache.ignore_vary = 'Cookie'", "remove the cookies with key.cookies instead"),
        ("respond = 204\nrespond_body = 'ok'", "a response with status 204 has no body"),
        ("[[origin.rule]]\nupstreams = []", "origin[0].rule[0].upstreams"),
        ("request.set = { Host = \"x\" }", "origin[0].request.set.Host: this name must be a header name"),
        ("response.set = { A = \"1\", a = \"2\" }", "already listed in another spelling"),
        ("key.query = { only = \"a\", drop = \"b\" }", "origin[0].key.query.drop = [\"b\"]: give either only or drop, not both"),
        ("stale.if_error = \"1M\"", "in quotes with its unit (ms, s, min, h, d)"),
        ("key.query = {}", "list the parameters for the cache key"),
        ("tls = { cert = \"/a\" }", "cluster.toml:4: origin[0].tls.cert = \"/a\": needs key as well"),
        ("tls = { ca = \"ca.pem\" }", "origin[0].tls.ca = \"ca.pem\": must be a path that begins with a slash"),
        (
            "purge = { clients = [\"10.0.0.0/8\", \"10.1.0.0/8\"] }",
            "origin[0].purge.clients[1] = \"10.1.0.0/8\": origin[0].purge.clients[0] is the same",
        ),
        ("response = { set = { A = \"1\" }, remove = \"a\" }", "origin[0].response.remove = [\"a\"]: a is set as well"),
        ("redirect_status = 304", "must be one of 301, 302, 303, 307, 308, without quotes"),
    ] {
        let reported = error_text(&format!("{SHOP}{lines}\n"));
        assert!(reported.contains(expected) && reported.lines().count() == 1, "{lines} gave {reported}");
    }
}

#[test]
fn c3_all_errors_are_reported_at_once() {
    let reported = error_text("[[origin]]\nupstreams = [\"ftp://a\", { ulr = \"http://b\" }]\nhosts = [\"a:80\", \"b\"]\ntries = \"2\"\n");
    let keys: Vec<&str> = reported.lines().map(|line| line.split(": ").nth(1).unwrap().split(' ').next().unwrap()).collect();
    assert_eq!(
        keys,
        ["origin[0].upstreams[0]", "origin[0].upstreams[1].ulr", "origin[0].upstreams[1].url", "origin[0].hosts[0]", "origin[0].tries"]
    );
}

#[test]
fn a_host_belongs_to_one_origin() {
    let reported =
        error_text(&format!("{SHOP}\n[[origin]]\nhosts = [\n  \"other.example\",\n  \"Shop.example\",\n]\nupstreams = \"http://b\"\n"));
    assert_eq!(
        reported,
        "cluster.toml:8: origin[1].hosts = \"shop.example\": origin[0].hosts in line 2 has that host already; a host belongs to one origin"
    );
}

#[test]
fn a_name_belongs_to_one_origin() {
    let named = "[[origin]]\nname = \"shop.example\"\nhosts = \"b\"\nupstreams = \"http://b\"\n";
    assert!(error_text(&format!("{SHOP}{named}")).contains("cluster.toml:5: origin[1].name = \"shop.example\": this name is taken"));
    assert!(error_text(&format!("{named}{}", named.replace("\"b\"", "\"c\""))).contains("origin[0].name has that value already"));
}

#[test]
fn upstreams_are_distinct_and_not_all_backups() {
    let with = |upstreams: &str| error_text(&format!("[[origin]]\nhosts = \"a\"\nupstreams = {upstreams}\n"));
    assert!(with("[\"http://a\", { url = \"http://a\", weight = 2 }]").contains("http://a is listed twice"));
    assert!(with("[{ url = \"http://a\", backup = true }]").contains("at least one upstream must not be a backup"));
    assert!(with("[]").contains("at least one"));
}

#[test]
fn c4_credentials_for_origins_are_never_shown() {
    let text = |token: &str| format!("{SHOP}request = {{ set = {{ Authorization = \"{token}\" }} }}\n");
    let (old, new) = (parse(&text("hunter2")), parse(&text("hunter3")));
    let changes: Vec<String> = diff(&old, &new).iter().map(Change::to_string).collect();
    assert_eq!(changes, ["~ origin shop.example: request"]);
    assert!(!format!("{old:?}").contains("hunter"));
    assert_eq!(old.origins()[0].route.request_fields["authorization"], "hunter2");
    for lines in [
        "request = { set = { Authorization = [\"hunter2\"] } }",
        "request = { sett = { Authorization = \"hunter2\" } }",
        "request = \"hunter2\"",
        "reqest = { set = { Authorization = \"hunter2\" } }",
        "upstreams = \"http://me:hunter2@app\"",
    ] {
        let reported = error_text(&format!("[[origin]]\nhosts = \"a\"\n{lines}\n"));
        assert!(!reported.contains("hunter2"), "{reported}");
    }
}

#[test]
fn pages_named_by_a_file_are_put_into_the_text_for_the_council() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    let page = "<!doctype html>\n<p class=\"a\">Back\\soon \u{7f}é</p>\n";
    std::fs::write(dir.path().join("503.html"), page).unwrap();
    let text = format!("{SHOP}errors = {{ 503 = \"503.html\", 5xx = \"<p>\" }} # kept\n[[origin.rule]]\ncache = \"off\"\n");
    std::fs::write(&path, &text).unwrap();
    let (spec, filled) = ClusterSpec::read(&path).unwrap();
    assert_eq!((&spec.origins()[0].errors["503"], &spec.origins()[0].errors["5xx"]), (&page.to_owned(), &"<p>".to_owned()));
    let council = ClusterSpec::parse(&filled, "council").unwrap();
    assert_eq!(council, spec);
    assert!(filled.contains("# kept") && filled.lines().count() == text.lines().count());
    let line = |spec: &ClusterSpec| spec.origins()[0].rules[0].line;
    assert_eq!((line(&spec), line(&council)), (Some(5), Some(5)));
    assert!(error_text(&text).contains("origin[0].errors.503 = \"503.html\": this text is read by every daemon"));
}

#[test]
fn a_page_is_html_and_not_too_long() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    std::fs::write(&path, format!("{SHOP}errors = {{ 5xx = \"page\" }}\n")).unwrap();
    let why = || ClusterSpec::read(&path).unwrap_err().to_string();
    assert!(why().contains("cannot be read: No such file"));
    std::fs::write(dir.path().join("page"), "Sorry").unwrap();
    assert!(why().contains("holds no HTML"));
    std::fs::write(dir.path().join("page"), "<".repeat(1 << 17)).unwrap();
    assert!(why().contains("longer than"));
    let pages: Vec<String> = (500..520).map(|status| format!("{status} = \"page\"")).collect();
    let origin = |number| format!("{}errors = {{ {} }}\n", SHOP.replace("shop", &format!("s{number}")), pages.join(", "));
    std::fs::write(&path, (0..13).map(origin).collect::<String>()).unwrap();
    std::fs::write(dir.path().join("page"), "<".repeat(1 << 16)).unwrap();
    assert!(why().contains("file has 170") && why().contains("the files that it names and 8 extra for each line"), "{}", why());
}

#[test]
fn a_dry_run_lists_what_differs_between_origins() {
    let old = parse(&format!("{SHOP}[[origin]]\nhosts = \"old.example\"\nupstreams = \"http://old\"\n"));
    let new = parse(&format!(
        "[[origin]]\nname = \"new\"\nhosts = \"*\"\nupstreams = \"http://new\"\n{SHOP}tries = 3\nstale.if_error = \"1d\"\n[[origin.rule]]\ncache = \"off\"\n"
    ));
    let reported: Vec<String> = diff(&old, &new).iter().map(Change::to_string).collect();
    let expected = [
        "+ origin new",
        "~ origin shop.example: rule [] -> [{ cache = { mode = \"off\" } }]",
        "~ origin shop.example: stale unset -> { if_error = \"1d\" }",
        "~ origin shop.example: tries 2 -> 3",
        "- origin old.example (requests for its hosts get 421)",
    ];
    assert_eq!(reported, expected);
    assert!(
        diff(
            &new,
            &parse(&format!(
                "{}{SHOP}\n\ntries = 3\nstale.if_error = \"24h\"\n[[origin.rule]]\ncache = \"off\"\n",
                "[[origin]]\nname = \"new\"\nhosts = \"*\"\nupstreams = \"http://new\"\n"
            ))
        )
        .is_empty()
    );
}

#[test]
fn rule_equality_ignores_line_numbers() {
    assert_eq!(RuleSpec { line: Some(1), ..RuleSpec::default() }, RuleSpec { line: Some(2), ..RuleSpec::default() });
}

#[test]
fn thousands_of_origins_and_rules_are_accepted() {
    let origin = |number: usize| format!("[[origin]]\nhosts = \"s{number}.test\"\nupstreams = \"http://app\"\n");
    let parse = |text: &str| ClusterSpec::parse(text, "cluster.toml").unwrap();
    let (before, after) = (parse(&(0..2000).map(origin).collect::<String>()), parse(&(1..2001).map(origin).collect::<String>()));
    let changes = isochrone_config::diff(&before, &after);
    assert_eq!(changes.iter().map(|change| change.to_string()[..10].to_owned()).collect::<Vec<_>>(), ["+ origin s", "- origin s"]);
    let rules: String =
        (0..2000).map(|n| format!("[[origin.rule]]\nmatch = {{ path = \"/old/{n}\" }}\nredirect = \"/new/{n}\"\n")).collect();
    assert_eq!(parse(&(origin(0) + &rules)).origins()[0].rules.len(), 2000);
}

#[test]
fn a_file_that_the_council_would_reject_for_its_size_fails_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.toml");
    // 2 MB on disk, but every line of an origin grows by 8 bytes.
    std::fs::write(&path, "[[origin]]\nhosts = \"a\"\nupstreams = \"http://app\"\n".to_owned() + &"\n".repeat(2_000_000)).unwrap();
    let problems = ClusterSpec::read(&path).unwrap_err().to_string();
    assert!(problems.contains("8 extra for each line of an origin") && problems.contains("16777216"), "{problems}");
}
