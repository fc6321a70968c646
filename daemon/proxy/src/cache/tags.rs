//! Tags of answers, by which they are purged.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use xxhash_rust::xxh3::xxh3_64;

/// So many tags of an answer count. One with more is not stored: a purge could miss it.
pub(crate) const TAGS_MAX: usize = 10_000;
/// Longer tags are no tags.
pub(crate) const TAG_BYTES_MAX: usize = 10 << 10;

/// The fields that name tags. Some separate them by spaces, some by commas, and `Cache-Groups` has them in quotes (RFC 9875): no tag has any of these in it.
const TAG_FIELDS: [HeaderName; 8] = [
    HeaderName::from_static("surrogate-key"),
    HeaderName::from_static("xkey"),
    HeaderName::from_static("cache-tag"),
    HeaderName::from_static("cache-tags"),
    HeaderName::from_static("cache-groups"),
    HeaderName::from_static("x-cache-tags"),
    HeaderName::from_static("x-magento-tags"),
    HeaderName::from_static("x-tags"),
];
/// TYPO3's own: a page's number, and the site that counts it.
const PAGE_FIELD: HeaderName = HeaderName::from_static("typo3-pid");
const SITE_FIELD: HeaderName = HeaderName::from_static("typo3-sitename");

/// A tag of an answer: what `Surrogate-Key`, `Cache-Tag` and their like name, as a hash.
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

/// The tag of a page of TYPO3: what a purge names that has `Varnish-Ban-TYPO3-Pid` and perhaps `Varnish-Ban-TYPO3-Sitename`. An answer has both forms.
#[must_use]
pub fn typo3_tag(page: &str, site: Option<&str>) -> String {
    format!("typo3:{}:{}", site.unwrap_or_default().trim(), page.trim())
}

/// Takes the fields that name tags out of an answer: visitors do not get them.
pub fn take_tags(fields: &mut HeaderMap) -> Arc<[Tag]> {
    let mut tags = Vec::new();
    for name in TAG_FIELDS {
        tags.extend(words(fields, &name).take(TAGS_MAX - tags.len()).map(|word| Tag(xxh3_64(word))));
        fields.remove(&name);
    }
    let site = fields.remove(SITE_FIELD);
    let page = fields.remove(PAGE_FIELD);
    if let Some(page) = page.as_ref().and_then(text) {
        tags.push(Tag::new(&typo3_tag(page, None)));
        tags.extend(site.as_ref().and_then(text).map(|site| Tag::new(&typo3_tag(page, Some(site)))));
    }
    tags.sort_unstable();
    tags.dedup();
    if tags.is_empty() { Arc::default() } else { tags.into() }
}

/// Whether an answer names more tags than count.
pub(crate) fn has_too_many_tags(fields: &HeaderMap) -> bool {
    TAG_FIELDS.iter().flat_map(|name| words(fields, name)).nth(TAGS_MAX).is_some()
}

/// The tags of an answer whose validation named further ones. Where that makes too many, the newer ones stand alone.
pub(crate) fn joined_tags(older: &[Tag], newer: Arc<[Tag]>) -> Arc<[Tag]> {
    let mut tags = [older, &newer].concat();
    tags.sort_unstable();
    tags.dedup();
    if tags.len() > TAGS_MAX.max(older.len()) { newer } else { tags.into() }
}

fn words<'a>(fields: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let words = fields.get_all(name).into_iter().flat_map(|line| line.as_bytes().split(|byte| matches!(byte, b' ' | b'\t' | b',' | b'"')));
    words.filter(|word| !word.is_empty() && word.len() <= TAG_BYTES_MAX)
}

fn text(value: &HeaderValue) -> Option<&str> {
    value.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(fields: &[(&'static str, &str)]) -> (Arc<[Tag]>, HeaderMap) {
        let mut map = HeaderMap::new();
        for (name, value) in fields {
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
    fn every_plugin_s_tags_are_read_and_kept_from_visitors() {
        let cases: [Case; 8] = [
            (&[("surrogate-key", "front post-7  blog")], &["front", "post-7", "blog"]),
            (&[("cache-tags", "node:1 node_list")], &["node:1", "node_list"]),
            (&[("cache-tags", "/foo,/bar")], &["/foo", "/bar"]),
            (&[("x-magento-tags", "cat_p_1,cat_c_3"), ("x-magento-tags", "store")], &["cat_p_1", "cat_c_3", "store"]),
            (&[("cache-groups", "\"scripts\", \"v2\"")], &["scripts", "v2"]),
            (&[("xkey", "a"), ("x-tags", "b,a"), ("cache-tag", "c"), ("x-cache-tags", "d")], &["a", "b", "c", "d"]),
            (&[("typo3-pid", "12"), ("typo3-sitename", "shop")], &["typo3::12", "typo3:shop:12"]),
            (&[("surrogate-key", " , ")], &[]),
        ];
        for (fields, expected) in cases {
            let (found, left) = tags(fields);
            assert_eq!(found[..], of(expected), "{fields:?}");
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
