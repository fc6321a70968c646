//! The syntax of placeholders in headers, redirects and rewrites.

/// A value of the request that a setting can insert.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placeholder {
    /// The host, without a port.
    Host,
    /// The path in normal form.
    Path,
    /// The query, without its `?`.
    Query,
    /// The path, and the query if there is one.
    Uri,
    /// `http` or `https`.
    Scheme,
    /// The client's address, seen through trusted proxies.
    ClientIp,
    /// 32 hexadecimal digits that identify the request.
    RequestId,
    /// `HIT`, `MISS` and so on.
    CacheStatus,
    /// A group of the regular expression in `match.path`, from 1 to 9.
    Capture(u8),
}

/// Each placeholder with its name, and the nginx variables that mean the same.
const NAMED: [(Placeholder, &str, &[&str]); 8] = [
    (Placeholder::Host, "host", &["host"]),
    (Placeholder::Path, "path", &["uri"]),
    (Placeholder::Query, "query", &["args", "query_string"]),
    (Placeholder::Uri, "uri", &["request_uri"]),
    (Placeholder::Scheme, "scheme", &["scheme"]),
    (Placeholder::ClientIp, "client_ip", &["remote_addr"]),
    (Placeholder::RequestId, "request_id", &["request_id"]),
    (Placeholder::CacheStatus, "cache_status", &["upstream_cache_status"]),
];

impl std::fmt::Display for Placeholder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Self::Capture(group) = self {
            return write!(f, "{{{group}}}");
        }
        let name = NAMED.iter().find(|(placeholder, ..)| placeholder == self).map_or("", |(_, name, _)| name);
        write!(f, "{{{name}}}")
    }
}

/// What a part of a setting's value is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TemplateToken {
    /// Literal text.
    Text,
    /// `{name}`, and its meaning if it has one.
    Braces(Option<Placeholder>),
    /// `$name` or `$1` as in nginx, and the placeholder that means the same.
    Variable(Option<Placeholder>),
}

/// Splits a value into its parts, each with its text. `{{host}}` is the literal text `{host}`.
pub fn template_tokens(mut rest: &str) -> impl Iterator<Item = (TemplateToken, &str)> {
    std::iter::from_fn(move || {
        let first = rest.chars().next()?.len_utf8();
        if let Some((TemplateToken::Braces(Some(_)), length)) = rest.strip_prefix('{').and_then(braces)
            && let Some(after) = rest[1 + length..].strip_prefix('}')
        {
            let escaped = &rest[1..=length];
            rest = after;
            return Some((TemplateToken::Text, escaped));
        }
        let text_length = || rest[first..].find(['{', '$']).map_or(rest.len(), |at| first + at);
        let (token, length) = braces(rest).or_else(|| variable(rest)).unwrap_or_else(|| (TemplateToken::Text, text_length()));
        let (text, after) = rest.split_at(length);
        rest = after;
        Some((token, text))
    })
}

/// The placeholders that a value has in braces.
pub(crate) fn placeholders(text: &str) -> impl Iterator<Item = Placeholder> {
    template_tokens(text).filter_map(|(token, _)| if let TemplateToken::Braces(known) = token { known } else { None })
}

/// The `{name}` at the start of `text`, and its length.
fn braces(text: &str) -> Option<(TemplateToken, usize)> {
    let name = word(text.strip_prefix('{')?)?;
    if !text[1 + name.len()..].starts_with('}') {
        return None;
    }
    let named = NAMED.iter().find(|(_, own, _)| *own == name).map(|(placeholder, ..)| *placeholder);
    Some((TemplateToken::Braces(named.or_else(|| capture(name))), name.len() + 2))
}

/// The `$name` at the start of `text`, and its length.
fn variable(text: &str) -> Option<(TemplateToken, usize)> {
    let name = word(text.strip_prefix('$')?)?;
    if let Some(group) = capture(&name[..1]) {
        return Some((TemplateToken::Variable(Some(group)), 2));
    }
    let named = NAMED.iter().find(|(_, _, variables)| variables.contains(&name)).map(|(placeholder, ..)| *placeholder);
    Some((TemplateToken::Variable(named), name.len() + 1))
}

fn word(text: &str) -> Option<&str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().filter(|word| !word.is_empty())
}

const fn capture(name: &str) -> Option<Placeholder> {
    match name.as_bytes() {
        [digit @ b'1'..=b'9'] => Some(Placeholder::Capture(*digit - b'0')),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_are_placeholders() {
        for (text, expected) in [
            ("{scheme}://$host$request_uri", "<{scheme}>://<{host}><{uri}>"),
            ("$hostname {hosts} ü$ {host {10} $0", "$hostname {hosts} ü$ {host {10} $0"),
            ("/$12/{2}", "/<{1}>2/<{2}>"),
            (r#"{"a":{"ip":"{client_ip}"}}"#, r#"{"a":{"ip":"<{client_ip}>"}}"#),
            ("{{query}} {{other}}", "{query} {{other}}"),
        ] {
            let show = |(token, text): (TemplateToken, &str)| match token {
                TemplateToken::Braces(Some(known)) | TemplateToken::Variable(Some(known)) => format!("<{known}>"),
                _ => text.to_owned(),
            };
            assert_eq!(template_tokens(text).map(show).collect::<String>(), expected);
        }
    }
}
