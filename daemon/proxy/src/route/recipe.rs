//! What is in a page's key beside its host and path. What a route leaves out of the key is taken out of the request as well, so that no stored answer can hold anything that its next visitors did not ask for.

use http::header::{ACCEPT_LANGUAGE, COOKIE, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use isochrone_config::CacheKeySpec;

use super::fields::join_lines;
use super::negotiate::{DeviceKind, language};
use super::pattern::AnyOf;
use super::query::QueryRecipe;
use super::rules::{cookie_name, cookies};

const X_DEVICE: HeaderName = HeaderName::from_static("x-device");
/// What browsers tell of themselves beside `User-Agent`.
const CLIENT_HINTS: [HeaderName; 3] =
    [HeaderName::from_static("sec-ch-ua"), HeaderName::from_static("sec-ch-ua-mobile"), HeaderName::from_static("sec-ch-ua-platform")];

/// The further parts of a key, each on a line. Two keys are the same only if all their parts are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeyRest(String);

impl KeyRest {
    /// Adds a part. Bytes that would not show are escaped, and so is what escapes them.
    pub(super) fn add(&mut self, name: &str, value: &[u8]) {
        self.0.reserve(name.len() + value.len() + 2);
        self.0.push_str(name);
        self.0.push('=');
        for &byte in value {
            if byte == b' ' || byte.is_ascii_graphic() && byte != b'%' {
                self.0.push(char::from(byte));
            } else {
                self.0.push_str(&format!("%{byte:02X}"));
            }
        }
        self.0.push('\n');
    }

    pub(super) fn as_str(&self) -> &str {
        self.0.trim_end_matches('\n')
    }
}

/// What counts for a route's pages.
#[derive(Debug, Clone)]
pub(super) struct KeyRecipe {
    pub(super) has_scheme: bool,
    pub(super) query: QueryRecipe,
    /// `None`: cookies are sent as they are, and answers tell by `Vary` if they depend on them.
    cookies: Option<AnyOf>,
    fields: Vec<HeaderName>,
    has_device: bool,
    languages: Vec<HeaderValue>,
}

impl KeyRecipe {
    /// Bad settings are told to `fault`, and left out.
    pub(super) fn new(spec: &CacheKeySpec, fault: &mut impl FnMut(String)) -> Self {
        let mut fields = Vec::new();
        for name in spec.fields.iter().flatten() {
            match HeaderName::from_bytes(name.as_bytes()) {
                Ok(name) => fields.push(name),
                Err(_) => fault(format!("`{name}` is no name of a field")),
            }
        }
        let mut languages = Vec::new();
        for tag in spec.languages.iter().flatten() {
            let is_tag = !tag.is_empty() && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            match HeaderValue::from_str(tag) {
                Ok(language) if is_tag => languages.push(language),
                _ => fault(format!("`{tag}` is no language: write `en` or `pt-BR`")),
            }
        }
        Self {
            has_scheme: spec.scheme.unwrap_or(false),
            query: QueryRecipe::new(spec.query.as_ref(), spec.sort.unwrap_or(true), fault),
            cookies: spec.cookies.as_ref().map(|names| AnyOf::new(names, fault)),
            fields,
            has_device: spec.device.unwrap_or(false),
            languages,
        }
    }

    /// Whether host and target alone make the key.
    pub(super) fn is_by_target(&self) -> bool {
        self.cookies.is_none() && self.fields.is_empty() && !self.has_device && self.languages.is_empty()
    }

    /// Whether requests lose something by it.
    pub(super) fn leaves_out(&self) -> bool {
        self.query.leaves_out() || self.cookies.is_some() || self.has_device || !self.languages.is_empty()
    }

    /// Whether a field is in the key, so that it may go on to the origin whatever it says.
    pub(super) fn counts(&self, name: &HeaderName) -> bool {
        self.fields.contains(name)
    }

    /// Reduces a request's fields to what counts, and adds that to the key.
    pub(super) fn reduce(&self, fields: &mut HeaderMap, rest: &mut KeyRest) {
        if let Some(names) = &self.cookies {
            let mut kept: Vec<&[u8]> = cookies(fields).filter(|cookie| names.matches(cookie_name(cookie))).collect();
            kept.sort_unstable();
            let kept = kept.join(&b"; "[..]);
            fields.remove(COOKIE);
            if !kept.is_empty() {
                rest.add("cookies", &kept);
                fields.insert(COOKIE, HeaderValue::from_bytes(&kept).expect("parts of field values are field values"));
            }
        }
        for name in &self.fields {
            if let Some(value) = join_lines(fields, name, b", ") {
                rest.add(name.as_str(), value.as_bytes());
            }
        }
        if self.has_device {
            let device = DeviceKind::of(fields);
            rest.add("device", device.as_str().as_bytes());
            CLIENT_HINTS.iter().for_each(|name| drop(fields.remove(name)));
            fields.insert(X_DEVICE, HeaderValue::from_static(device.as_str()));
            fields.insert(USER_AGENT, HeaderValue::from_static(device.user_agent()));
        }
        if let Some(language) = language(fields, &self.languages) {
            rest.add("language", language.as_bytes());
            fields.insert(ACCEPT_LANGUAGE, language.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reduced(spec: &CacheKeySpec, lines: &[(&'static str, &'static str)]) -> (String, HeaderMap) {
        let mut fields = lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect();
        let mut rest = KeyRest::default();
        KeyRecipe::new(spec, &mut |fault| panic!("{fault}")).reduce(&mut fields, &mut rest);
        (rest.as_str().to_owned(), fields)
    }

    #[test]
    fn cookies_that_do_not_count_are_gone() {
        let spec = CacheKeySpec { cookies: Some(vec!["X-Magento-Vary".to_owned(), "cur*".to_owned()]), ..CacheKeySpec::default() };
        let (key, fields) = reduced(&spec, &[("cookie", "_ga=1; currency=EUR"), ("cookie", "X-Magento-Vary=abc; session=secret")]);
        assert_eq!(key, "cookies=X-Magento-Vary=abc; currency=EUR");
        assert_eq!(fields["cookie"], "X-Magento-Vary=abc; currency=EUR");
        assert_eq!(reduced(&spec, &[("cookie", "_ga=1")]), (String::new(), HeaderMap::new()));
    }

    #[test]
    fn a_thousand_browsers_are_two_devices() {
        let spec = CacheKeySpec { device: Some(true), ..CacheKeySpec::default() };
        let seen: std::collections::HashSet<String> = (0..1000)
            .map(|number| {
                let kind = if number % 2 == 0 { "Mobile " } else { "" };
                let agent = HeaderValue::from_str(&format!("Mozilla/5.0 (X{number}) {kind}Safari/{number}")).expect("an agent");
                let mut fields = HeaderMap::from_iter([(USER_AGENT, agent)]);
                let mut rest = KeyRest::default();
                KeyRecipe::new(&spec, &mut |_| ()).reduce(&mut fields, &mut rest);
                format!("{} {:?}", rest.as_str(), fields)
            })
            .collect();
        assert_eq!(seen.len(), 2);
    }

    #[test]
    fn parts_of_a_key_cannot_be_mistaken_for_one_another() {
        let spec = CacheKeySpec { fields: Some(vec!["a".to_owned(), "b".to_owned()]), ..CacheKeySpec::default() };
        let (mut one, mut other) = (KeyRest::default(), KeyRest::default());
        one.add("a", b"1\nb=2");
        other.add("a", b"1");
        other.add("b", b"2");
        assert_ne!(one, other);
        assert_ne!(reduced(&spec, &[("a", "")]).0, reduced(&spec, &[]).0);
        assert_eq!(reduced(&spec, &[("a", "1"), ("a", "2")]).0, "a=1, 2");
    }
}
