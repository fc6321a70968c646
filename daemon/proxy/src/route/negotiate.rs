//! Reduces a request to the classes that a site distinguishes: language, and mobile or desktop.

use http::{HeaderName, HeaderValue};

pub(super) const CLIENT_HINT_MOBILE: HeaderName = HeaderName::from_static("sec-ch-ua-mobile");

/// The class of a client's device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceKind {
    Mobile,
    Desktop,
}

impl DeviceKind {
    /// Uses the client hint, or else `User-Agent`, which contains `Mobi` on phones. Tablets count as desktops.
    pub(super) fn of(mobile_hint: Option<&[u8]>, user_agent: Option<&[u8]>) -> Self {
        if let Some(hint) = mobile_hint {
            return if hint == b"?1" { Self::Mobile } else { Self::Desktop };
        }
        let agent = user_agent.unwrap_or_default();
        let has = |word: &[u8]| agent.windows(word.len()).any(|part| part == word);
        if has(b"Mobi") && !has(b"iPad") { Self::Mobile } else { Self::Desktop }
    }

    /// The value in the cache key and in `X-Device`.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Mobile => "mobile",
            Self::Desktop => "desktop",
        }
    }

    /// One `User-Agent` per class, so that origins that detect devices themselves also see only two.
    pub(super) const fn user_agent(self) -> &'static str {
        match self {
            Self::Mobile => {
                "Mozilla/5.0 (Linux; Android 10; K) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Mobile Safari/537.36"
            }
            Self::Desktop => "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36",
        }
    }
}

/// The site's language that `Accept-Language` prefers, or the site's first language if none matches (RFC 4647 section 3.4).
pub(super) fn language<'a>(accepted: &[u8], languages: &'a [HeaderValue]) -> Option<&'a HeaderValue> {
    let mut best = (0, languages.first()?);
    for range in accepted.split(|byte| *byte == b',').filter_map(|range| str::from_utf8(range).ok()) {
        let (tag, weight) = range.split_once(';').map_or((range, 1000), |(tag, weight)| (tag, per_mille(weight)));
        if weight > best.0
            && let Some(found) = find_language(languages, tag.trim().as_bytes())
        {
            best = (weight, found);
        }
    }
    Some(best.1)
}

fn find_language<'a>(languages: &'a [HeaderValue], range: &[u8]) -> Option<&'a HeaderValue> {
    let exact = languages.iter().find(|language| language.as_bytes().eq_ignore_ascii_case(range));
    exact.or_else(|| languages.iter().find(|language| matches_range(language.as_bytes(), range)))
}

/// Whether a language matches a range. `de` and `de-CH` both get `de`, and `de` gets `de-CH` from a site that has no other German.
fn matches_range(language: &[u8], range: &[u8]) -> bool {
    let (short, long) = if language.len() < range.len() { (language, range) } else { (range, language) };
    !short.is_empty() && long[..short.len()].eq_ignore_ascii_case(short) && long.get(short.len()).is_none_or(|next| *next == b'-')
}

/// Parses `q=0.8` into thousandths. An invalid value counts as 0.
fn per_mille(parameter: &str) -> u32 {
    let weight = parameter.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
    weight.filter(|weight| (0.0..=1.0).contains(weight)).map_or(0, |weight| (weight * 1000.0) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn languages_are_reduced_to_those_of_the_site() {
        let languages = ["en", "fr", "fr-CA", "pt-BR"].map(HeaderValue::from_static);
        let cases = [
            ("fr", "fr"),
            ("FR-ch, en;q=0.9", "fr"),
            ("de, fr;q=0.5, en;q=0.7", "en"),
            ("en;q=0.5,fr", "fr"),
            ("pt", "pt-BR"),
            ("fr-ca", "fr-CA"),
            ("de", "en"),
            ("fr;q=0", "en"),
            ("fr;q=x", "en"),
            ("*", "en"),
            ("f", "en"),
            ("", "en"),
        ];
        for (accepted, expected) in cases {
            assert_eq!(language(accepted.as_bytes(), &languages).expect("a default"), expected, "{accepted}");
        }
        assert_eq!(language(b"", &[]), None);
    }

    #[test]
    fn phones_are_distinguished_from_other_devices() {
        let device = |agent: &'static str| DeviceKind::of(None, Some(agent.as_bytes()));
        assert_eq!(
            device("Mozilla/5.0 (iPhone; CPU iPhone OS 18_0 like Mac OS X) Version/18.0 Mobile/15E148 Safari/604.1"),
            DeviceKind::Mobile
        );
        assert_eq!(device("Mozilla/5.0 (iPad; CPU OS 12_0 like Mac OS X) Version/12.0 Mobile/15E148 Safari/604.1"), DeviceKind::Desktop);
        assert_eq!(device("curl/8.0"), DeviceKind::Desktop);
        for device in [DeviceKind::Mobile, DeviceKind::Desktop] {
            assert_eq!(DeviceKind::of(None, Some(device.user_agent().as_bytes())), device, "the substitute User-Agent has the same class");
        }
    }
}
