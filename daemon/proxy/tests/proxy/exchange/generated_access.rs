//! I8 over generated configurations. `SEEDS=0..5000` runs more of them.
//!
//! - Adding a setting that is not about access admits no client that was refused.
//! - No spelling gets a guest a page that is refused under its plain name, whichever way the origin reads paths.
//! - What needs credentials is closed to outer caches.

use std::collections::BTreeSet;

use isochrone_proxy::planted::PlantedBug;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::access_rules::{HTTPS, LOGIN, SIGNED_IN, rule, site};
use crate::rig::Client;
use crate::rig::memory::{Site, in_virtual_time};

/// The origin's pages, by their plain names.
const PAGES: [&str; 7] = ["/admin/", "/admin/users", "/admin/a.css", "/admin/open/a", "/Docs/a", "/Docs/a.css", "/report"];
const PATTERNS: [&str; 8] = ["/admin/*", "/admin/open/*", "/Docs/*", "*.css", "/report", "/*", "re:^/(admin|Docs)/", "/admin/{users,b}"];
const OTHER_SETTINGS: [&str; 16] = [
    HTTPS,
    "cache.mode = 'off'",
    "cache.ttl = '1h'",
    "cache.browser_ttl = '1h'",
    "stale.while_revalidate = '1h'",
    "key.scheme = false",
    "key.cookies = []",
    "cors.origins = '*'",
    "esi = 'always'",
    "first_byte_timeout = '5s'",
    "request.body_bytes = '1KiB'",
    "request.set.X-Real-IP = '{client_ip}'",
    "response.set.CDN-Cache-Control = 'max-age=60, from={cache_status}'",
    "request.set.Authorization = 'Bearer origin'",
    "response.set.Cache-Control = 'public, s-maxage=60'",
    "response.set.X-Accel-Expires = '60'",
];

fn spellings(page: &str) -> Vec<String> {
    let rest = &page[1..];
    vec![
        page.to_uppercase(),
        page.to_lowercase(),
        page.strip_suffix('/').map_or_else(|| format!("{page}/"), str::to_owned),
        format!("{page};.css"),
        format!("/;a/;b{page}"),
        page.replace('/', "//"),
        format!("//host{page}"),
        format!("/x/..{page}"),
        format!("/%{:02x}{}", rest.as_bytes()[0], &rest[1..]),
        format!("/{}", rest.replace('/', "%2f")),
        format!("{};a/", page.to_uppercase()),
    ]
}

/// The site's settings, and then each rule's path and settings.
struct Configuration(Vec<(&'static str, BTreeSet<&'static str>)>);

impl Configuration {
    fn generate(rng: &mut StdRng) -> Self {
        let mut patterns = PATTERNS;
        patterns.shuffle(rng);
        let mut tables = vec![("", rng.random_bool(0.3).then_some(LOGIN).into_iter().collect())];
        for path in &patterns[..rng.random_range(1..4)] {
            tables
                .push((path, [*[LOGIN, LOGIN, "access = 'off'", "respond = 403", "compress = false", HTTPS].choose(rng).unwrap()].into()));
        }
        Self(tables)
    }

    fn text(&self) -> String {
        let lines = |settings: &BTreeSet<&'static str>| settings.iter().copied().collect::<Vec<_>>();
        self.0[1..].iter().fold(lines(&self.0[0].1).join("\n"), |text, (path, settings)| text + &rule(path, &lines(settings)))
    }
}

/// The pages that a guest gets, after a user has put them into the cache.
async fn open_pages(site: &Site) -> Result<BTreeSet<&'static str>, String> {
    let mut open = BTreeSet::new();
    for page in PAGES {
        let own = site.get_https(page, SIGNED_IN).await;
        if site.get_https(page, "").await.status == 200 || site.get(page).await.status == 200 {
            open.insert(page);
            continue;
        }
        let is_targeted = ["x-accel-expires", "cdn-cache-control"].iter().any(|name| own.header(name).contains("60"));
        if own.status == 200 && (!own.header("cache-control").starts_with("private") || is_targeted) {
            return Err(format!("outer caches may share {page}"));
        }
        for spelling in spellings(page) {
            if site.get_https(&spelling, "").await.status == 200 {
                return Err(format!("a guest gets {page} as {spelling}"));
            }
        }
    }
    Ok(open)
}

async fn check(seed: u64) -> Result<(), String> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut configuration = Configuration::generate(rng);
    let site = site("");
    let mut before = BTreeSet::from(PAGES);
    for _ in 0..5 {
        let text = configuration.text();
        site.configure(&text);
        let open = open_pages(&site).await.map_err(|problem| format!("seed {seed}: {problem} with\n{text}"))?;
        if !open.is_subset(&before) {
            return Err(format!("seed {seed}: a setting has opened {:?} in\n{text}", &open - &before));
        }
        before = open;
        let setting = if rng.random_bool(0.3) { HTTPS } else { OTHER_SETTINGS.choose(rng).unwrap() };
        let table = rng.random_range(0..configuration.0.len());
        configuration.0[table].1.insert(setting);
    }
    Ok(())
}

fn first_violation(seeds: std::ops::Range<u64>) -> Option<String> {
    seeds.into_iter().find_map(|seed| in_virtual_time(1, check(seed)).err())
}

#[test]
fn i8_access_holds_in_generated_configurations() {
    let seeds = isochrone_pins::seeds(20, 2_000);
    // In seed 228, a redirect gave a shadowed rule with `access = "off"` its turn.
    if let Some(violation) = first_violation(seeds).or_else(|| first_violation(228..229)) {
        panic!("{violation}");
    }
}

#[test]
fn i8_planted_bugs_are_caught() {
    for (bug, seed, problem) in [
        (PlantedBug::RedirectRuleSkipped, 3, "has opened"),
        (PlantedBug::OtherSpellingsIgnored, 0, "a guest gets"),
        (PlantedBug::PrivateOverridden, 0, "outer caches"),
    ] {
        let violation = bug.plant_during(|| first_violation(seed..seed + 1));
        assert!(violation.as_ref().is_some_and(|text| text.contains(problem)), "{bug:?}: {violation:?}");
    }
}
