//! Health problems that the node cannot detect itself: origins, certificate files and failing requests.

use isochrone_edge::{HealthLevel, HealthSummary};
use isochrone_ident::WallMicros;
use serde_json::Value;

use super::messages::{CertificateDates, TrafficPoint};

/// The highest error rate that is not reported. It matches the Prometheus alert.
const ERROR_SHARE_MAX: f64 = 0.05;

/// The most severe problem. At equal severity, a cause takes precedence over its symptom.
pub(super) fn worst(point: &TrafficPoint, sites: &Value, certificates: &[CertificateDates], now: WallMicros) -> Option<HealthSummary> {
    let bad = |sentence| HealthSummary { level: HealthLevel::Bad, sentence };
    let mut found = Vec::new();
    if point.refused_full > 0.0 {
        found.push(bad("the store is full and rejects writes: delete keys, free disk space, or raise `store.disk_bytes`".to_owned()));
    }
    for origin in sites["origins"].as_array().into_iter().flatten().filter(|origin| origin["maintenance"] != true) {
        if origin["upstreams"].as_array().is_some_and(|all| !all.is_empty() && all.iter().all(|one| one["is_up"] == false)) {
            found.push(bad(format!(
                "every upstream of the site {} is down, so only cached responses are served: check its upstreams",
                origin["name"]
            )));
        }
    }
    let ending = certificates.iter().filter_map(|dates| dates.concern(now));
    found.extend(ending.map(|concern| HealthSummary { sentence: format!("{}: renew it", concern.sentence), ..concern }));
    if point.errors >= 1.0 && point.errors > point.requests * ERROR_SHARE_MAX {
        let percent = (100.0 * point.errors / point.requests).min(100.0);
        found.push(bad(format!("{percent:.0} % of recent requests failed with 5xx: see /metrics for their routes and origins")));
    }
    found.into_iter().min_by_key(|concern| concern.level != HealthLevel::Bad)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_worst_problem_is_reported_and_a_cause_before_its_symptom() {
        let reported = |errors, refused_full, is_up: bool, second: u64| {
            let point = TrafficPoint { requests: 100.0, errors, refused_full, ..TrafficPoint::default() };
            let sites = json!({ "origins": [{ "name": "shop", "upstreams": [{ "is_up": false }, { "is_up": is_up }] }] });
            let dates = [CertificateDates::new("http.tls".to_owned(), (0, 600))];
            format!("{:?}", worst(&point, &sites, &dates, WallMicros(second * 1_000_000)).map(|one| (one.level, one.sentence)))
        };
        assert_eq!(reported(4.0, 0.0, true, 499), "None");
        assert!(reported(4.0, 0.0, true, 500).contains("Warn, \"the certificate in http.tls expires on"));
        assert!(reported(4.0, 0.0, true, 600).contains("Bad, \"the certificate in http.tls expired on"));
        assert!(reported(9.0, 0.0, true, 500).contains("9 % of"));
        assert!(reported(9.0, 0.0, false, 500).contains("shop"));
        assert!(reported(9.0, 0.1, true, 500).contains("full"));
    }
}
