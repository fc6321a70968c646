//! Finds text in headers, redirects and rewrites that looks like a placeholder and is not one of ours.

use isochrone_config::RouteSettings;
use isochrone_config::internal::{Placeholder, TemplateToken, template_tokens};

use super::template::TemplateSetting;

const PLACEHOLDERS: &str =
    "The placeholders are {client_ip}, {scheme}, {host}, {path}, {query}, {uri}, {request_id}, {cache_status} and {1} to {9}";

/// How the names of nginx's variables start. Other text after a `$` may be part of a secret, and is never printed.
const NGINX_PREFIXES: &str = "arg_ binary_ connection content_ cookie_ document_ geoip hostname http is_args msec proxy_ realip_ remote_ \
    request sent_ server_ ssl_ status time_ upstream_";

/// The warnings for the settings that an origin or rule has itself. Its paths have this many groups.
pub(super) fn template_warnings(own: &RouteSettings, groups: usize, is_keyed_by_default: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut check = |key: String, setting: TemplateSetting, value: &str| {
        for (token, written) in template_tokens(value) {
            warnings.extend(token_warning(setting, groups, token, written, value).map(|warning| format!("`{key}` {warning}")));
            let goes_upstream = matches!(setting, TemplateSetting::RequestHeader | TemplateSetting::Rewrite);
            if is_keyed_by_default && goes_upstream && setting.placeholder(token, groups) == Some(Placeholder::ClientIp) {
                warnings.push(format!(
                    "`{key}` has the client's address, so clients share no cached responses. Set `key.client_ip = false` if cacheable \
                     responses do not depend on it, or `true` if they do"
                ));
            }
        }
    };
    check("redirect".to_owned(), TemplateSetting::Redirect, own.redirect.as_deref().unwrap_or_default());
    check("rewrite".to_owned(), TemplateSetting::Rewrite, own.rewrite.as_deref().unwrap_or_default());
    for (name, value) in own.request_headers.expose() {
        check(format!("request.set.{name}"), TemplateSetting::RequestHeader, value);
    }
    for (name, value) in &own.response_headers {
        check(format!("response.set.{name}"), TemplateSetting::ResponseHeader, value);
    }
    warnings.dedup();
    warnings
}

fn token_warning(setting: TemplateSetting, groups: usize, token: TemplateToken, written: &str, value: &str) -> Option<String> {
    let is_url = matches!(setting, TemplateSetting::Redirect | TemplateSetting::Rewrite);
    let may_be_secret = setting == TemplateSetting::RequestHeader;
    let advice = match token {
        TemplateToken::Text => return None,
        // In a URL, braces that do not expand are an error.
        TemplateToken::Braces(_) if is_url => return None,
        TemplateToken::Variable(Some(ours)) if setting.placeholder(token, groups).is_some() => {
            return Some(format!("has nginx's `{written}`, which is read as `{ours}`. Write that instead"));
        }
        TemplateToken::Variable(Some(ours @ Placeholder::Capture(_))) if may_be_secret => {
            return (groups > 0).then(|| format!("has `{written}`, which is sent as text. For the group of `match.path`, write `{ours}`"));
        }
        TemplateToken::Braces(Some(ours)) | TemplateToken::Variable(Some(ours)) => {
            return Some(format!("has `{written}`, which is sent as text: {}", setting.obstacle(ours, groups)?));
        }
        TemplateToken::Variable(None) if written == "$is_args" => "Write `{uri}`, or `?{query}` in a URL",
        TemplateToken::Variable(None) if written == "$proxy_add_x_forwarded_for" => "Remove the setting: X-Forwarded-For is built in",
        TemplateToken::Variable(None) if NGINX_PREFIXES.split(' ').any(|prefix| written[1..].starts_with(prefix)) => PLACEHOLDERS,
        _ if may_be_secret && token == TemplateToken::Variable(None) && written != value => return None,
        _ if may_be_secret => return Some(format!("has an unknown placeholder, which is sent as text. {PLACEHOLDERS}")),
        _ => PLACEHOLDERS,
    };
    Some(format!("has `{written}`, which is sent as text. {advice}"))
}
