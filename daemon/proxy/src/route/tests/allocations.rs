//! The cost of a request before the cache lookup.

use isochrone_config::RouteSpec;

use super::*;

#[test]
fn an_ordinary_request_takes_few_allocations() {
    let rules = (0..50).map(|number| rule(on_path(&format!("/{number}/*")), RouteSpec::default())).collect();
    let table = table(&[shop(RouteSpec::default(), rules)]);
    let lines = [
        ("user-agent", "browser"),
        ("accept", "text/html"),
        ("accept-encoding", "gzip, br"),
        ("cookie", "a=1"),
        ("connection", "keep-alive"),
    ];
    let (request, client) = (head("GET", "/products/1?page=2", &lines), client_info(CLIENT));
    // The first clone of a header value allocates. This warm-up makes the values like those read from a connection, and the table like one
    // in use.
    routed(table.prepare(request.clone(), &client));
    let counted = allocation_counter::measure(|| drop(std::hint::black_box(table.prepare(request, &client))));
    assert!((1..=9).contains(&counted.count_total), "{counted:?}");
}
