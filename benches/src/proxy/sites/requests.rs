//! The requests of the `sites` case, as a browser sends them.

use super::config::{host, rule};
use super::scenario::{Scale, Scenario};

/// What Chrome sends when it follows a link.
pub(in crate::proxy) const BROWSER_HEADERS: &str = "Connection: keep-alive\r\n\
    sec-ch-ua: \"Chromium\";v=\"140\", \"Not=A?Brand\";v=\"24\", \"Google Chrome\";v=\"140\"\r\n\
    sec-ch-ua-mobile: ?0\r\n\
    sec-ch-ua-platform: \"Windows\"\r\n\
    Upgrade-Insecure-Requests: 1\r\n\
    User-Agent: Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36\r\n\
    Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8\r\n\
    Sec-Fetch-Site: same-origin\r\n\
    Sec-Fetch-Mode: navigate\r\n\
    Sec-Fetch-User: ?1\r\n\
    Sec-Fetch-Dest: document\r\n\
    Accept-Encoding: gzip, deflate, br, zstd\r\n\
    Accept-Language: en-US,en;q=0.9\r\n";

/// One request for each of `urls` different URLs, each with a cookie of its own.
pub(super) fn build(scenario: Scenario, scale: Scale, urls: u32) -> Vec<String> {
    let request = |n: u32| {
        let (host, target, id) = (host(n % scale.sites()), target(scale, n), 1_000_000_000 + n * 7919);
        let forwarded = match scenario.includes(Scenario::Trusted) {
            true => format!("X-Forwarded-For: 203.0.113.{}\r\nX-Forwarded-Proto: https\r\n", n % 250 + 1),
            false => String::new(),
        };
        format!(
            "GET {target} HTTP/1.1\r\nHost: {host}\r\n{BROWSER_HEADERS}Referer: https://{host}/\r\n\
             Cookie: _ga=GA1.1.{id}.1758000000; _ga_4XK2P9QZ7M=GS2.1.s1758000000$o3$g1$t1758000420$j60$l0$h0\r\n{forwarded}\r\n"
        )
    };
    (0..urls).map(request).collect()
}

/// Where there are rules, half of the URLs match one, from the whole list, and half match none. The former have a query at every scale,
/// which keeps them distinct when there are few rules.
fn target(scale: Scale, n: u32) -> String {
    match (n % 2, scale.rules()) {
        (1, _) => format!("/shop/offers/item-{n}"),
        (_, 0) => format!("/blog/2024/spring-sale?page={n}"),
        // 37 has no factor in common with the number of rules, so this reaches every shape.
        (_, rules) => format!("{}?page={n}", rule(n / 2 * 37 % rules).path),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum;

    use super::*;

    #[test]
    fn every_scale_requests_the_same_number_of_urls_and_all_of_its_sites() {
        for &scale in Scale::value_variants() {
            let requests = build(Scenario::Bare, scale, 1000);
            let distinct = |line: usize| requests.iter().map(|request| request.lines().nth(line)).collect::<BTreeSet<_>>().len();
            assert_eq!((distinct(0), distinct(1)), (1000, scale.sites() as usize), "{scale}");
        }
    }
}
