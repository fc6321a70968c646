//! What sites share with each other, and with the previous table.

use std::sync::Arc;

use isochrone_config::ClusterSpec;

use super::{Origin, Table, TableSettings};
use crate::route::pattern::RulePattern;

fn sites(settings: &[&str]) -> ClusterSpec {
    let site = |(number, more)| format!("[[origin]]\nhosts = 's{number}.test'\nupstreams = 'http://app'\n{more}\n");
    ClusterSpec::parse(&settings.iter().enumerate().map(site).collect::<String>(), "cluster.toml").expect("a valid file")
}

#[test]
fn sites_share_routes_only_if_their_settings_are_equal_and_expressions_always() {
    let same = "bypass.cookies = 're:^a+'\n[[origin.rule]]\ncache = 'off'";
    let differing = ["profile = 'rfc9111'\n@", "compress = false\n@", "esi = 'on'\n@", "@\nmatch.path = '/a'", "@\nesi = 'on'"];
    let differing = differing.map(|settings| settings.replace('@', same));
    let spec = sites(&[same, same].into_iter().chain(differing.iter().map(String::as_str)).collect::<Vec<_>>());
    let table = Table::new(spec.site_list(), TableSettings::default()).expect("valid sites");
    let (first, others) = table.origins().split_first().expect("sites");
    let shared: Vec<bool> = others.iter().map(|origin| Arc::ptr_eq(&origin.rules, &first.rules)).collect();
    assert_eq!(shared, [true, false, false, false, false, false]);
    let expression = |origin: &Origin| match origin.rules.base.bypass.iter().next() {
        Some(RulePattern::Regex { regex, .. }) => Arc::as_ptr(regex),
        other => panic!("{other:?}"),
    };
    assert!(others.iter().all(|origin| expression(origin) == expression(first)));
}

#[test]
fn every_site_with_the_same_invalid_setting_is_reported() {
    let errors = Table::new(sites(&["bypass.cookies = 're:('"; 2]).site_list(), TableSettings::default()).expect_err("invalid sites");
    assert_eq!(errors.iter().map(|error| error.origin.as_str()).collect::<Vec<_>>(), ["s0.test", "s1.test"]);
}

#[test]
fn a_site_that_was_validated_is_not_compiled_again_when_it_is_activated() {
    let active = Table::new(sites(&["", ""]).site_list(), TableSettings::default()).expect("valid sites");
    let next = sites(&["", "tries = 3"]);
    let [checked, activated] = [(); 2].map(|()| active.successor(next.site_list(), TableSettings::default()).expect("valid sites"));
    assert!(Arc::ptr_eq(&active.origins()[0], &activated.origins()[0]));
    assert!(Arc::ptr_eq(&checked.origins()[1], &activated.origins()[1]) && activated.origins()[1].spec.transfer.tries == 3);
}

#[test]
fn a_site_that_moves_is_shared_and_shows_its_new_lines_once_it_is_active() {
    let text = "[[origin]]\nhosts = 's.test'\nupstreams = 'http://app'\n[[origin.rule]]\ncache = 'off'\n[[origin.rule]]\nrespond = 403\n";
    let first = ClusterSpec::parse(text, "cluster.toml").expect("a valid file");
    let active = Table::default().successor(first.site_list(), TableSettings::default()).expect("valid sites");
    let moved = first.parse_next(&format!("\n\n{text}"), "cluster.toml").expect("a valid file");
    let next = active.successor(moved.site_list(), TableSettings::default()).expect("valid sites");
    assert!(Arc::ptr_eq(&active.origins()[0], &next.origins()[0]));
    let [warning] = next.warnings() else { panic!("{:?}", next.warnings()) };
    assert!(warning.line == Some(8) && warning.reason.contains("the rule on line 6"), "{warning:?}");
    assert_eq!(active.origins()[0].rule_line(0), Some(4), "a dry run changes nothing");
    next.publish_line_numbers();
    assert_eq!(next.origins()[0].rule_line(0), Some(6));
}

#[test]
fn the_host_index_is_shared_unless_a_host_changes_or_moves() {
    let (active, text) =
        (sites(&["", ""]), |hosts: [&str; 2]| hosts.map(|host| format!("[[origin]]\nhosts = '{host}'\nupstreams = 'http://b'\n")));
    let table = Table::new(active.site_list(), TableSettings::default()).expect("valid sites");
    for (hosts, is_shared) in [(["s0.test", "s1.test"], true), (["s1.test", "s0.test"], false), (["s0.test", "new.test"], false)] {
        let next = active.parse_next(&text(hosts).concat(), "cluster.toml").expect("a valid file");
        let next = table.successor(next.site_list(), TableSettings::default()).expect("valid sites");
        assert_eq!(Arc::ptr_eq(&table.sites.hosts, &next.sites.hosts), is_shared, "{hosts:?}");
        assert!(hosts.iter().all(|host| next.origin_of(host).is_some_and(|origin| *origin.name == **host)), "{hosts:?}");
    }
}
