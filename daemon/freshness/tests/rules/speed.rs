//! Every hit runs this code, so it must not allocate.

use std::assert_matches;

use isochrone_freshness::{Choice, Delivery, choose, deliver};

use crate::messages::{at, get_with};

#[test]
fn a_hit_allocates_nothing() {
    let browser = "accept-encoding: gzip, deflate, br, zstd|accept-language: de-DE, de;q=0.9, en;q=0.8|cache-control: max-age=30|if-none-match: \"b\"|range: bytes=0-1";
    for vary in ["", "vary: accept-encoding, accept-language, foo"] {
        let exchange = get_with(&format!("cache-control: max-age=60|etag: \"a\"|{vary}")).with_request(browser);
        let object = exchange.object();
        let candidates = [object.candidate()];
        let asked = exchange.asked();
        let (mut choice, mut delivery) = (Choice::OnlyIfCached, Delivery::Absent);
        let allocated = allocation_counter::measure(|| {
            choice = choose(&asked, &candidates, at(1), &exchange.options);
            delivery = deliver(&asked, object.stored.status, &object.fields, Some(10));
        });
        assert_matches!((choice, delivery), (Choice::Reuse { .. }, Delivery::Part(_)));
        assert_eq!(allocated.count_total, 0, "{vary}");
    }
}
