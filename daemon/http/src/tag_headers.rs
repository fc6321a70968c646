//! The headers that list cache tags. The proxy reads them from responses, and the key-value API from a `PUT`.

use http::{HeaderMap, HeaderName, HeaderValue};

/// Longer tags are ignored.
pub const TAG_BYTES_MAX: usize = 10 << 10;

/// Some separate the tags by spaces, some by commas, and `Cache-Groups` has them in quotes (RFC 9875): no tag contains any of these.
const TAG_HEADERS: [HeaderName; 10] = [
    HeaderName::from_static("surrogate-key"),
    HeaderName::from_static("xkey"),
    CLOUDFLARE_TAGS,
    HeaderName::from_static("cache-tags"),
    HeaderName::from_static("cache-groups"),
    HeaderName::from_static("purge-cache-tags"),
    HeaderName::from_static("x-cache-tags"),
    HeaderName::from_static("x-drupal-cache-tags"),
    HeaderName::from_static("x-magento-tags"),
    HeaderName::from_static("x-tags"),
];
/// Cloudflare ignores letter case in these tags, so they also count in lower case.
const CLOUDFLARE_TAGS: HeaderName = HeaderName::from_static("cache-tag");
/// TYPO3's headers: the id of a page, and its site.
const TYPO3_PAGE: HeaderName = HeaderName::from_static("typo3-pid");
const TYPO3_SITE: HeaderName = HeaderName::from_static("typo3-sitename");

/// The tags in a list.
pub fn split_tags(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    list.split(|byte| matches!(byte, b' ' | b'\t' | b',' | b'"')).filter(|tag| !tag.is_empty())
}

/// The tags that the headers list, with repetitions.
pub fn listed_tags(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    TAG_HEADERS.into_iter().flat_map(|name| tags_in(headers, &name))
}

/// The further tags that follow from the headers: Cloudflare's in lower case, and TYPO3's.
pub fn implied_tags(headers: &HeaderMap) -> impl Iterator<Item = Vec<u8>> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let mut of_typo3 = Vec::new();
    if let Some(page) = text(TYPO3_PAGE) {
        of_typo3.push(typo3_tag(page, None).into_bytes());
        of_typo3.extend(text(TYPO3_SITE).map(|site| typo3_tag(page, Some(site)).into_bytes()));
    }
    let capitalised = tags_in(headers, &CLOUDFLARE_TAGS).filter(|tag| tag.iter().any(u8::is_ascii_uppercase));
    of_typo3.into_iter().chain(capitalised.map(<[u8]>::to_ascii_lowercase))
}

/// Removes the headers that have tags.
pub fn remove_tag_headers(headers: &mut HeaderMap) {
    for name in TAG_HEADERS.into_iter().chain([TYPO3_PAGE, TYPO3_SITE]) {
        headers.remove(name);
    }
}

/// The tag for a purge with `Varnish-Ban-TYPO3-Pid` and optionally `Varnish-Ban-TYPO3-Sitename`. A response has both forms.
#[must_use]
pub fn typo3_tag(page: &str, site: Option<&str>) -> String {
    format!("typo3:{}:{}", site.unwrap_or_default().trim(), page.trim())
}

fn tags_in<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    headers.get_all(name).into_iter().flat_map(|line| split_tags(line.as_bytes())).filter(|tag| tag.len() <= TAG_BYTES_MAX)
}
