//! Tags of responses, by which they are purged.

use std::sync::Arc;

use http::HeaderMap;
pub(crate) use isochrone_http::tag_headers::TAG_BYTES_MAX;
pub use isochrone_http::tag_headers::typo3_tag;
use isochrone_http::tag_headers::{implied_tags, listed_tags, remove_tag_headers};
use xxhash_rust::xxh3::xxh3_64;

/// The most tags of a response. One with more is not stored, because a purge could miss it.
pub(crate) const TAGS_MAX: usize = 10_000;

/// The hash of a tag from `Surrogate-Key`, `Cache-Tag` or a similar header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Tag(u64);

impl Tag {
    /// The tag with that text.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(xxh3_64(text.as_bytes()))
    }

    pub(super) const fn hash(self) -> u64 {
        self.0
    }
}

/// Removes the tag headers from a response and returns the tags. Clients do not get them.
pub fn take_tags(headers: &mut HeaderMap) -> Arc<[Tag]> {
    let mut tags = Vec::from_iter(listed_tags(headers).take(TAGS_MAX).map(|tag| Tag(xxh3_64(tag))));
    tags.extend(implied_tags(headers).take(TAGS_MAX).map(|tag| Tag(xxh3_64(&tag))));
    remove_tag_headers(headers);
    tags.sort_unstable();
    tags.dedup();
    if tags.is_empty() { Arc::default() } else { tags.into() }
}

/// Whether a response has more than [`TAGS_MAX`] tags.
pub(crate) fn has_too_many_tags(headers: &HeaderMap) -> bool {
    listed_tags(headers).nth(TAGS_MAX).is_some()
}

/// Merges the tags of a 304 into the stored ones. If that makes too many, only the newer ones are kept.
pub(crate) fn joined_tags(older: &[Tag], newer: Arc<[Tag]>) -> Arc<[Tag]> {
    let mut tags = [older, &newer].concat();
    tags.sort_unstable();
    tags.dedup();
    if tags.len() > TAGS_MAX.max(older.len()) { newer } else { tags.into() }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn tags(headers: &[(&'static str, &str)]) -> (Arc<[Tag]>, HeaderMap) {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(HeaderName::from_static(name), value.parse().expect("a value"));
        }
        (take_tags(&mut map), map)
    }

    fn of(texts: &[&str]) -> Vec<Tag> {
        let mut tags: Vec<_> = texts.iter().map(|text| Tag::new(text)).collect();
        tags.sort_unstable();
        tags
    }

    type Case = (&'static [(&'static str, &'static str)], &'static [&'static str]);

    #[test]
    fn every_plugins_tags_are_parsed_and_hidden_from_clients() {
        let cases: [Case; 11] = [
            (&[("x-drupal-cache-tags", "node:2 http_response")], &["node:2", "http_response"]),
            (&[("cache-tag", "Product-A")], &["Product-A", "product-a"]),
            (&[("purge-cache-tags", "node:2 user:1")], &["node:2", "user:1"]),
            (&[("surrogate-key", "front post-7  blog")], &["front", "post-7", "blog"]),
            (&[("cache-tags", "node:1 node_list")], &["node:1", "node_list"]),
            (&[("cache-tags", "/foo,/bar")], &["/foo", "/bar"]),
            (&[("x-magento-tags", "cat_p_1,cat_c_3"), ("x-magento-tags", "store")], &["cat_p_1", "cat_c_3", "store"]),
            (&[("cache-groups", "\"scripts\", \"v2\"")], &["scripts", "v2"]),
            (&[("xkey", "a"), ("x-tags", "b,a"), ("cache-tag", "c"), ("x-cache-tags", "d")], &["a", "b", "c", "d"]),
            (&[("typo3-pid", "12"), ("typo3-sitename", "shop")], &["typo3::12", "typo3:shop:12"]),
            (&[("surrogate-key", " , ")], &[]),
        ];
        for (headers, expected) in cases {
            let (found, left) = tags(headers);
            assert_eq!(found[..], of(expected), "{headers:?}");
            assert!(left.is_empty(), "{left:?}");
        }
        let (_, left) = tags(&[("etag", "\"1\""), ("xkey", "a")]);
        assert_eq!(left.len(), 1);
    }

    #[test]
    fn ten_thousand_tags_count_and_none_beyond_ten_kilobytes() {
        let many: Vec<String> = (0..10_500).map(|at| at.to_string()).collect();
        assert_eq!(tags(&[("xkey", &many.join(" ")), ("cache-tag", "late")]).0.len(), 10_000);
        let long = "x".repeat(TAG_BYTES_MAX + 1);
        assert_eq!(tags(&[("xkey", &long), ("cache-tag", &long[1..])]).0.len(), 1);
    }
}
