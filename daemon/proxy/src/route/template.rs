//! Templates in settings, with placeholders for parts of the request.

use std::net::IpAddr;

use isochrone_config::internal::{Placeholder, TemplateToken, template_tokens};

use super::request_id::RequestId;

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TemplatePiece {
    Text(String),
    Value(Placeholder),
}

/// The setting that a template is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateSetting {
    Redirect,
    Rewrite,
    RequestHeader,
    ResponseHeader,
}

impl TemplateSetting {
    /// The placeholder that a token stands for here, in a rule whose paths have this many groups.
    pub(super) fn placeholder(self, token: TemplateToken, groups: usize) -> Option<Placeholder> {
        match token {
            // Passwords and their hashes contain text such as `$2`.
            TemplateToken::Variable(Some(Placeholder::Capture(_))) if self == Self::RequestHeader => None,
            TemplateToken::Braces(known) | TemplateToken::Variable(known) => known.filter(|known| self.obstacle(*known, groups).is_none()),
            TemplateToken::Text => None,
        }
    }

    /// Why a placeholder has no value here.
    pub(super) fn obstacle(self, placeholder: Placeholder, groups: usize) -> Option<&'static str> {
        match placeholder {
            Placeholder::CacheStatus if self != Self::ResponseHeader => Some("only `response.set` knows the cache status"),
            Placeholder::RequestId if self == Self::Rewrite => Some("the origin can get the request id in `request.set` only"),
            Placeholder::Capture(group) if usize::from(group) > groups => {
                Some("`match.path` has no regular expression with that group, as in \"re:^/old/(.*)\"")
            }
            _ => None,
        }
    }

    /// Parses a value. Whatever is not a placeholder here stays text.
    pub(super) fn parse(self, text: &str, groups: usize) -> Vec<TemplatePiece> {
        let mut pieces = Vec::new();
        for (token, text) in template_tokens(text) {
            match (self.placeholder(token, groups), pieces.last_mut()) {
                (Some(placeholder), _) => pieces.push(TemplatePiece::Value(placeholder)),
                (None, Some(TemplatePiece::Text(before))) => before.push_str(text),
                (None, _) => pieces.push(TemplatePiece::Text(text.to_owned())),
            }
        }
        pieces
    }
}

pub(super) fn placeholders_in(pieces: &[TemplatePiece]) -> impl Iterator<Item = Placeholder> {
    pieces.iter().filter_map(|piece| if let TemplatePiece::Value(placeholder) = piece { Some(*placeholder) } else { None })
}

/// The values for a template's placeholders.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TemplateValues<'a> {
    pub(super) scheme: &'a str,
    /// Without a port.
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    /// `Some("")` if the target ends with its first `?`.
    pub(super) query: Option<&'a str>,
    pub(super) client: Option<IpAddr>,
    pub(super) request_id: Option<RequestId>,
    /// From group 1 on, with their percent-escapes.
    pub(super) captures: &'a [String],
}

impl TemplateValues<'_> {
    /// The path and query.
    pub(super) fn target(&self) -> String {
        let mut target = String::with_capacity(self.path.len() + self.query.map_or(0, |query| query.len() + 1));
        self.append(Placeholder::Uri, &mut target);
        target
    }

    pub(super) fn append(&self, placeholder: Placeholder, text: &mut String) {
        match placeholder {
            Placeholder::Scheme => text.push_str(self.scheme),
            Placeholder::Host => text.push_str(self.host),
            Placeholder::Uri if let Some(query) = self.query => text.extend([self.path, "?", query]),
            Placeholder::Path | Placeholder::Uri => text.push_str(self.path),
            Placeholder::Query => text.extend(self.query),
            Placeholder::ClientIp => text.extend(self.client.as_ref().map(IpAddr::to_string)),
            Placeholder::RequestId => text.extend(self.request_id.as_ref().map(RequestId::to_string)),
            Placeholder::Capture(group) => text.extend(self.captures.get(usize::from(group) - 1).map(String::as_str)),
            // The respond phase inserts it.
            Placeholder::CacheStatus => {}
        }
    }
}
