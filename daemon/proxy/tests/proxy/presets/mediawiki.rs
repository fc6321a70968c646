//! MediaWiki sends `Vary: Cookie` with every page, and leaves cookies behind after a logout.

use isochrone_test_origin::{OriginRequest, Reply};

use super::Upstream::{Fetch, Hit};
use super::{check, cookie, html, site};

fn mediawiki(request: &OriginRequest) -> Reply {
    let page = match cookie(request, "wiki_session").or_else(|| cookie(request, "wikiToken")) {
        Some(user) => html("200 OK", "private, must-revalidate, max-age=0", user),
        None => html("200 OK", "s-maxage=18000, must-revalidate, max-age=0", cookie(request, "mf_useformat").unwrap_or("guest")),
    };
    page.header("Vary", "Accept-Encoding, Cookie")
}

#[tokio::test(start_paused = true)]
async fn i1_guests_share_pages_and_users_share_only_scripts() {
    let rows = [
        ("/wiki/A", "cookie: wikiUserName=Editor; wikimwuser-sessionId=1", Fetch(""), "guest"),
        ("/wiki/A", "cookie: _ga=2", Hit, "guest"),
        ("/wiki/A", "cookie: wiki_session=editor", Fetch("wiki_session=editor"), "editor"),
        ("/wiki/A", "cookie: wikiUserID=1; wikiToken=editor", Fetch("wikiUserID=1; wikiToken=editor"), "editor"),
        ("/wiki/A", "cookie: mf_useformat=true; _ga=2", Fetch("mf_useformat=true"), "true"),
        ("/w/load.php?modules=startup", "cookie: wiki_session=editor", Fetch(""), "guest"),
        ("/w/load.php?modules=startup", "", Hit, "guest"),
    ];
    check(&site("mediawiki", mediawiki), &rows).await;
}
