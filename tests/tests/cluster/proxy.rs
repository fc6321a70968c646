//! The short form of the proxy's generated test. `cargo sim --proxy` runs more seeds.

use isochrone_proxy::planted::PlantedBug;
use tests::proxy::{Form, Invariant, Plan, Report, Topology, access, run};

/// Runs a seed, and requires that the cache was in use and that every invariant held.
fn passes(seed: u64, form: Form) -> Report {
    let report = run(Plan::new(seed, form));
    assert!(report.violations.is_empty(), "{report}");
    assert!(report.shared * 10 > report.requests, "too few responses were shared to show anything: {report}");
    report
}

/// Requires that the requests for one resource pass, and that they violate the invariant once the bug is planted.
/// After a change to the generator, run whole seeds with the bug to find a new seed and resource.
fn catches(bug: PlantedBug, invariant: Invariant, seed: u64, resource: usize) {
    let plan = Plan { only: Some(resource), ..Plan::new(seed, Form::Simulated) };
    let clean = run(plan);
    assert!(clean.violations.is_empty(), "{clean}");
    let report = bug.plant_during(|| run(plan));
    assert!(report.violations.iter().any(|violation| violation.invariant == invariant), "{bug:?} is not caught as {invariant}: {report}");
    let text = report.to_string();
    assert!(text.contains(&format!("{invariant}: ")) && text.ends_with(&format!("cargo sim --proxy --seed {seed} --resource {resource}")));
}

#[test]
fn one_daemon_keeps_every_invariant_in_both_profiles() {
    let setups = [1, 5, 6].map(|seed| passes(seed, Form::Simulated).setup);
    assert!(setups.iter().any(|setup| setup.is_safe) && setups.iter().any(|setup| !setup.is_safe));
    assert!(setups.iter().any(|setup| setup.has_memory_pressure) && setups.iter().any(|setup| setup.has_load_balancer));
}

#[test]
fn three_regions_with_a_shield_keep_every_invariant() {
    assert_eq!(passes(9, Form::Simulated).setup.topology, Topology::Shield);
}

#[test]
fn the_real_binary_keeps_every_invariant_over_sockets_and_across_a_restart() {
    assert!(passes(0, Form::Sockets).setup.has_disk);
}

#[test]
fn real_daemons_with_a_shield_keep_every_invariant() {
    assert_eq!(passes(4, Form::Sockets).setup.topology, Topology::Shield);
}

#[test]
fn i1_a_page_stored_for_a_cookie_without_a_lifetime_is_caught() {
    catches(PlantedBug::CookiesIgnoredWhenStoring, Invariant::Isolation, 3, 23);
}

/// Requires that whole seeds find the bug, without being told where to look.
fn finds(bug: PlantedBug, invariant: Invariant, seed: u64) {
    isochrone_pins::assert_caught(&[(bug, seed)], 0..24, |bug, seed| {
        bug.plant_during(|| run(Plan::new(seed, Form::Simulated))).violations.iter().any(|violation| violation.invariant == invariant)
    });
}

#[test]
fn i1_a_page_shared_between_api_keys_or_during_a_restart_is_caught() {
    finds(PlantedBug::UnknownHeadersIgnored, Invariant::Isolation, 6);
    finds(PlantedBug::StaleWindowIsLifetime, Invariant::Isolation, 6);
}

#[test]
fn i2_a_key_without_the_scheme_is_caught() {
    catches(PlantedBug::SchemeNotInKey, Invariant::CompleteKey, 0, 6);
}

#[test]
fn i3_a_lost_304_is_caught() {
    catches(PlantedBug::ConditionsDropped, Invariant::Transparency, 11, 9);
}

#[test]
fn i3_lost_compression_and_a_dropped_download_are_caught() {
    finds(PlantedBug::FillNotCompressed, Invariant::Transparency, 6);
    finds(PlantedBug::ResponseDroppedAfterSlice, Invariant::Transparency, 6);
}

#[test]
fn i3_changed_urls_cookies_and_methods_are_caught() {
    catches(PlantedBug::TemplateTrimsTarget, Invariant::Transparency, 0, 54);
    catches(PlantedBug::HostCookieMapped, Invariant::Transparency, 0, 55);
    catches(PlantedBug::PersonalHeadConverted, Invariant::Transparency, 0, 58);
}

#[test]
fn i3_guards_that_protect_nothing_are_caught() {
    catches(PlantedBug::EncodedSlashRefused, Invariant::Transparency, 0, 56);
    catches(PlantedBug::AnyFileTakenForFolder, Invariant::Transparency, 0, 57);
}

#[test]
fn h2_an_error_that_ends_collapsing_is_caught() {
    catches(PlantedBug::ErrorEndsCollapsing, Invariant::Transparency, 0, 59);
}

#[test]
fn i5_a_user_who_depends_on_anothers_long_poll_is_caught() {
    catches(PlantedBug::FailureInherited, Invariant::Independence, 0, 60);
    catches(PlantedBug::UserWaitsForAnother, Invariant::Independence, 0, 61);
}

#[test]
fn i8_a_deny_list_that_starts_empty_is_caught() {
    catches(PlantedBug::UnreadDenyListIsEmpty, Invariant::AccessControl, 0, 62);
}

#[test]
fn i4_a_misplaced_range_is_caught() {
    catches(PlantedBug::SliceOffsetIgnored, Invariant::WholeBodies, 6, 41);
}

#[test]
fn i5_a_paused_download_that_stalls_another_is_caught() {
    catches(PlantedBug::FillWaitsForSlowestReader, Invariant::Independence, 0, 43);
}

#[test]
fn i6_memory_held_for_slow_clients_is_caught() {
    catches(PlantedBug::NoBackpressure, Invariant::BoundedMemory, 1, 44);
}

#[test]
fn i7_an_interim_response_lost_at_a_home_daemon_is_caught() {
    catches(PlantedBug::HomeDropsInterims, Invariant::OneDaemon, 7, 8);
}

#[test]
fn i8_no_hit_serves_a_client_that_a_miss_refuses_with_any_credential_on_any_protocol() {
    let report = access::run(1, Form::Sockets);
    assert!(
        report.violations.is_empty(),
        "{} violations, such as:\n{}",
        report.violations.len(),
        report.violations[..report.violations.len().min(9)].join("\n")
    );
    assert_eq!(report.hits.len(), 8 * 3 + 2, "client certificates need TCP: {:?}", report.hits);
}

#[test]
fn i8_a_key_without_the_identity_and_a_verdict_for_another_rule_are_caught() {
    assert_eq!(access::run(2, Form::Simulated).violations, [""; 0]);
    for bug in [PlantedBug::IdentityNotInKey, PlantedBug::VerdictSharedByRules] {
        assert!(bug.plant_during(|| access::run(2, Form::Simulated)).violations.iter().any(|text| text.starts_with("I8")), "{bug:?}");
    }
}
