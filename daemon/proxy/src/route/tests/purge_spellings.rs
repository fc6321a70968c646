//! A prefix or expression that matches a URL as the client spelled it also matches that URL's cache key.

use std::sync::LazyLock;

use isochrone_config::ClusterSpec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::{CLIENT, client_info, get, head};
use crate::cache::{PurgeBatch, PurgeWhat};
use crate::route::{Table, TableSettings};

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let file = format!(
        "[[origin]]\nhosts = 'shop.example'\nupstreams = 'http://app.internal'\npurge = {{ clients = '{CLIENT}' }}\n\
         key = {{ query = {{ drop = '@marketing' }}, variant_query = '_rsc' }}"
    );
    let spec = ClusterSpec::parse(&file, "cluster.toml").expect("a valid file");
    Table::new(spec.site_list(), TableSettings::default()).expect("a valid table")
});

fn covers(batch: &PurgeBatch, target: &str) -> bool {
    let path = get(&TABLE, target, &[]).key.path;
    let key = format!("shop.example{path}");
    let by_target = batch.targets.iter().any(|what| match what {
        PurgeWhat::Url(url) => key == *url,
        PurgeWhat::Prefix(prefix) => key.starts_with(prefix),
        other => *other == PurgeWhat::All(true),
    });
    let regex = |text| regex::bytes::RegexBuilder::new(text).unicode(false).build().expect("a valid expression");
    by_target || batch.pattern.as_ref().is_some_and(|pattern| regex(&pattern.path).is_match(path.as_bytes()))
}

fn ban(expression: &str) -> PurgeBatch {
    TABLE.purge_request(&head("BAN", "/", &[("x-url", expression)]), &client_info(CLIENT)).expect("a valid purge")
}

fn prefix(start: &str) -> PurgeBatch {
    TABLE.resolve_purge(vec![PurgeWhat::Prefix(format!("shop.example{start}"))], false, &TABLE.all_rights()).expect("a valid purge")
}

#[test]
fn expressions_match_other_spellings_and_spare_other_urls() {
    let cases = [
        (r"^/d\?page=1&cat=2$", "/d?cat=2&page=1", "/d?cat=3"),
        (r"^/%d0%b0/[0-9]+", "/%D0%B0/2", "/%D0%B1/2"),
        (r"^/café/\d", "/caf%c3%a9/1", "/cafe/1"),
        (r"^/a,b/\d", "/a%2cb/1", "/a-b/1"),
        (r"^/t/(%[0-9a-f]{2})+$", "/t/%7e%d0", "/u/~"),
        (r"^/t/%d0%b[0-9a-f]$", "/t/%d0%ba", "/t/a"),
        (r"^/t/[%a-f0-9]+$", "/t/%7e", "/t/a/b"),
        (r"[?&]page=\d+$", "/l?z=1&page=2", "/l?z=1"),
        (r"^/l.*page.*cat", "/l?page=1&cat=2", "/l?page=1"),
        (r"^/l\?utm_source=\w+", "/l?utm_source=mail", "/list"),
        (r"^/l.*_rsc", "/l?_rsc=1", "/m"),
        (r"\.png(\?.*)?$", "/a.png?v=1", "/a.css?v=1"),
        (r"^/f\?x\[\]=a\+b$", "/f?x%5B%5D=a%20b", "/f?x=1"),
        (r"^/a.b", "/a-b", "/b"),
    ];
    for (expression, purged, spared) in cases {
        let batch = ban(expression);
        assert!(covers(&batch, purged) && !covers(&batch, spared), "{expression}: {batch:?}");
    }
}

#[test]
fn prefixes_match_other_spellings_and_spare_other_urls() {
    let cases = [
        ("/b?page=1", "/b?page=1&cat=2", "/b"),
        ("/b?utm_source=a", "/b?utm_source=a", "/bb"),
        ("/a%2cb/", "/a,b/1", "/a-b/1"),
        ("/a:b,c,d,e,f", "/a%3Ab,c%2Cd,e%2Cf", "/a:c"),
        ("/caf%c", "/caf%C3%A9", "/car"),
        ("/news/*", "/news/1", "/new"),
    ];
    for (start, purged, spared) in cases {
        let batch = prefix(start);
        assert!(covers(&batch, purged) && !covers(&batch, spared), "{start}: {batch:?}");
    }
}

/// A URL as a list of units: characters, escapes and parameter names.
fn units() -> impl Strategy<Value = Vec<&'static str>> {
    let text = || prop::collection::vec(select(&["a", "B", "7", "%7e", "%41", "%d0", "%B0", "%2c", ",", "+", "%20", "%2f", "-"][..]), 0..4);
    let name = select(&["z=", "page=", "cat=", "c%61t=", "utm_source=", "_rsc="][..]);
    (text(), text(), prop::collection::vec((name, text()), 0..4)).prop_map(|(folder, file, parameters)| {
        let mut units = [vec!["/x"], folder, vec!["/"], file].concat();
        for (at, (name, value)) in parameters.into_iter().enumerate() {
            units.extend([if at == 0 { "?" } else { "&" }, name].into_iter().chain(value));
        }
        units
    })
}

proptest! {
    #[test]
    fn every_prefix_of_a_url_purges_it(units in units(), end in any::<Index>()) {
        let url = units.concat();
        let batch = prefix(&url[..=end.index(url.len())]);
        prop_assert!(covers(&batch, &url), "{url}: {batch:?}");
    }

    #[test]
    fn an_expression_that_matches_a_url_purges_it(units in units(), forms in prop::collection::vec(0..8_u8, 32), end in any::<Index>()) {
        let (url, end) = (units.concat(), end.index(units.len()) + 1);
        let parts = units[..end].iter().zip(forms).map(|(unit, form)| match form {
            // A parameter that is left out of the key is found by its name or by the `?`.
            _ if *unit == "?" || unit.ends_with('=') => regex::escape(unit),
            0 => ".+".to_owned(),
            1 => format!("(?:{}|q)", regex::escape(unit)),
            2 => format!("[{}]+", regex::escape(unit)),
            _ => regex::escape(unit),
        });
        let expression = format!("^{}{}", parts.collect::<String>(), if end == units.len() { "$" } else { "" });
        let batch = ban(&expression);
        prop_assert!(covers(&batch, &url), "{expression} on {url}: {batch:?}");
    }
}

#[test]
fn a_signed_link_purges_its_file_and_its_signature_is_not_logged() {
    let key = "k".repeat(32);
    let file = format!("[[origin]]\nhosts = 'shop.example'\nupstreams = 'http://app.internal'\naccess.signed_url.key = '{key}'");
    let table = Table::new(ClusterSpec::parse(&file, "cluster.toml").expect("valid").site_list(), TableSettings::default()).expect("valid");
    let link = PurgeWhat::Url(format!("https://shop.example/a.pdf?v=2&expires=9&signature={}", "5".repeat(64)));
    let batch = table.resolve_purge(vec![link], false, &table.all_rights()).expect("a valid purge");
    assert_eq!(table.describe_purge(&batch), "url shop.example/a.pdf?v=2");
}
