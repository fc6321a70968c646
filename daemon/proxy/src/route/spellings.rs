//! Finds a request's rule under every reading of its path that an origin may take (I1, I8).
//!
//! | spelling | who takes it for another path |
//! |---|---|
//! | `/a/../b`, `/%61` | most servers, but Express routes by the path as it was sent |
//! | `/a//b`, `/a%2Fb` | nginx, and servers that decode before they route |
//! | `//host/a` | applications that resolve the target against a base URL |
//! | `/a;x/b` | servlet containers |
//! | `/A`, `/a/` | Express and IIS |

use smallvec::SmallVec;

use super::access::AccessRule;
use super::compiled::{OwnUrl, Protection};
use super::decision::Location;
use super::pattern::{AnyOf, RulePattern, fold_case};
use super::refusal::RouteRefusal;
use super::rules::{RuleFound, RuleInput, RuleList};
use super::site_rules::{ChosenRule, SiteRules};
use super::target::decode_path;
use super::visible_headers::VisibleHeaders;
use crate::planted::PlantedBug;

/// A name that no rule is written for.
const ARBITRARY_NAME: &[u8] = b"qzxj";

/// The rule for a path that servers may read in several ways.
pub(super) struct MatchedRule {
    pub(super) chosen: ChosenRule,
    /// The origin must get the path in normal form, or it could serve another resource than the one that was checked.
    pub(super) needs_normal_form: bool,
}

/// A request whose path is tried in several spellings.
struct Spellings<'a> {
    rules: &'a SiteRules,
    headers: &'a VisibleHeaders<'a>,
    url: &'a OwnUrl<'a>,
}

impl Location<'_, '_> {
    pub(super) fn match_rule(&self, headers: &VisibleHeaders<'_>, url: &OwnUrl<'_>) -> Result<MatchedRule, RouteRefusal> {
        let rules = &*self.origin.rules;
        let spellings = Spellings { rules, headers, url };
        let strict = spellings.choose(url.path);
        let mut chosen = strict;
        let mut path = url.path;
        if let Some(lenient) = &self.path.lenient {
            path = &lenient.path;
            let other = spellings.choose(path);
            if other.found.rule != strict.found.rule {
                if lenient.is_mixed && rules.folded.is_some() || PlantedBug::EncodedSlashRefused.is_planted() {
                    return Err(RouteRefusal::HiddenSlash);
                }
                // Links have doubled slashes, and npm encodes one. Unless a protection decides, the first rule that matches applies.
                let mut both = [other, strict];
                both.sort_by_key(|chosen| chosen.found.rule.unwrap_or(usize::MAX));
                chosen = spellings.stricter(both[0], both[1])?;
            }
        }
        let route = rules.route(chosen.found.rule);
        if let Some(folded) = &rules.folded
            && route.respond.is_none()
            && !PlantedBug::OtherSpellingsIgnored.is_planted()
        {
            let checked = spellings.check(folded, path, chosen);
            let is_unchanged = checked.as_ref().is_ok_and(|checked| checked.found.rule == chosen.found.rule);
            // A request that is redirected does not reach the origin.
            if is_unchanged || route.redirect(url).is_none() {
                chosen = checked?;
            }
        }
        if let Some(rule) = chosen.found.rule
            && rules.folded.is_some()
            && matches!(rules.protection(Some(rule)), Protection::Credentials(_))
            && rules.conditions.as_slice()[rule].is_contradicted(&spellings.input(path, path.as_bytes()))
        {
            return Err(RouteRefusal::RepeatedValue);
        }
        let sent = headers.head.path_and_query().0;
        Ok(MatchedRule { chosen, needs_normal_form: sent != url.path && self.needs_normal_form(&spellings, sent, chosen.found.rule) })
    }

    fn needs_normal_form(&self, spellings: &Spellings<'_>, sent: &str, rule: Option<usize>) -> bool {
        let rules = spellings.rules;
        // The service has rules of its own, and gets the normal form.
        if rules.route(rule).access.as_deref().is_some_and(AccessRule::forwards_url) {
            return true;
        }
        if let Some(path) = &self.path.with_dots {
            // `..` would lead out of a path in the upstream's URL. Beside doubled or encoded slashes, servers resolve it differently.
            let is_unsafe =
                self.origin.backends.of(rule).inner.has_bases() || ["//", "%2F", "%5C"].iter().any(|slash| path.contains(slash));
            return is_unsafe || rules.folded.is_some() || spellings.choose(path).found.rule != rule;
        }
        let undecoded = || rules.choose(&rules.conditions, &spellings.input(sent, sent.as_bytes()), spellings.url);
        rules.folded.is_some() && rules.needs_more(undecoded().found.rule, rule)
    }
}

impl Spellings<'_> {
    fn input<'a>(&'a self, path: &'a str, decoded: &'a [u8]) -> RuleInput<'a> {
        RuleInput { path, decoded, query: self.url.query, headers: self.headers }
    }

    fn choose(&self, path: &str) -> ChosenRule {
        if self.rules.rules.is_empty() {
            return ChosenRule { found: RuleFound { rule: None, is_by_target: true }, is_ambiguous: false };
        }
        self.rules.choose(&self.rules.conditions, &self.input(path, &decode_path(path)), self.url)
    }

    /// The rule that is as strict as both, preferably the first.
    fn stricter(&self, first: ChosenRule, second: ChosenRule) -> Result<ChosenRule, RouteRefusal> {
        match (self.rules.needs_more(second.found.rule, first.found.rule), self.rules.needs_more(first.found.rule, second.found.rule)) {
            (false, _) => Ok(ChosenRule { is_ambiguous: true, ..first }),
            (true, false) => Ok(ChosenRule { is_ambiguous: true, ..second }),
            (true, true) => Err(RouteRefusal::OtherAccess),
        }
    }

    /// Refuses a path that some origins read as one that is protected differently.
    fn check(&self, folded: &RuleList, path: &str, chosen: ChosenRule) -> Result<ChosenRule, RouteRefusal> {
        let mut chosen = self.check_case_and_slash(folded, path, chosen)?;
        if path.len() != self.url.path.len() {
            chosen = self.check_case_and_slash(folded, self.url.path, chosen)?;
        }
        let without_parameters = without_parameters(path);
        let starts_with_host = self.url.path.starts_with("//") || self.url.path.starts_with("/%5C");
        let without_host = starts_with_host.then(|| path[1..].find('/').map_or("/", |end| &path[1 + end..]));
        for other in without_parameters.as_deref().into_iter().chain(without_host) {
            let other = self.check_case_and_slash(folded, other, self.choose(other))?;
            if self.rules.needs_more(other.found.rule, chosen.found.rule) {
                return Err(RouteRefusal::OtherAccess);
            }
            chosen.found.is_by_target &= other.found.is_by_target;
        }
        Ok(chosen)
    }

    fn check_case_and_slash(&self, folded: &RuleList, path: &str, mut chosen: ChosenRule) -> Result<ChosenRule, RouteRefusal> {
        let decoded = decode_path(path);
        let sent = self.input(path, &decoded);
        let mut texts = [fold_case(path.as_bytes()), fold_case(&decoded)];
        let choose = |path: &[u8], decoded: &[u8]| {
            self.rules.choose(folded, &self.input(str::from_utf8(path).unwrap_or_default(), decoded), self.url)
        };
        let overrides = |other: Option<usize>, rule| {
            let matches_as_sent = |other: usize| self.rules.conditions.as_slice()[other].first_mismatch(&sent).is_none();
            other.is_some_and(|other| self.rules.overrides(other, rule, &decoded, || matches_as_sent(other)))
        };
        let other_case = choose(&texts[0], &texts[1]);
        if overrides(other_case.found.rule, chosen.found.rule) {
            return Err(RouteRefusal::OtherAccess);
        }
        chosen.found.is_by_target &= other_case.found.is_by_target;
        if path.len() <= 1 {
            return Ok(chosen);
        }
        texts.iter_mut().for_each(toggle_slash);
        let other_slash = choose(&texts[0], &texts[1]);
        chosen.found.is_by_target &= other_slash.found.is_by_target;
        match other_slash.found.rule {
            other if !overrides(other, chosen.found.rule) => Ok(chosen),
            _ if path.ends_with('/') => Err(RouteRefusal::OtherAccess),
            Some(other) if !self.rules.covers_without_slash(folded, other, chosen.found.rule, &texts[1]) => Ok(chosen),
            // People type `/admin` for `/admin/`, and should be asked for the password.
            _ => self.stricter(chosen, other_slash),
        }
    }
}

impl SiteRules {
    /// Whether `other` may refuse a client that `rule` admits.
    pub(super) fn needs_more(&self, other: Option<usize>, rule: Option<usize>) -> bool {
        match (self.protection(other), self.protection(rule)) {
            (Protection::Open, _) | (_, Protection::Closed) => false,
            (other, own) => other != own,
        }
    }

    /// Whether `other`, which matches another spelling, protects a path for which `rule` was chosen. It does not if `rule` is a deliberate
    /// exception: from a rule that matches the path as it was sent too, from the site's own `access`, or for exactly this path.
    pub(super) fn overrides(&self, other: usize, rule: Option<usize>, path: &[u8], other_matches_path: impl FnOnce() -> bool) -> bool {
        if !self.needs_more(Some(other), rule) {
            return false;
        }
        let Some(rule) = rule else { return true };
        let is_exact = |pattern: &RulePattern| matches!(pattern, RulePattern::Exact(own) if **own == *path);
        let is_named = self.rules[rule].sets_access && self.conditions.as_slice()[rule].paths.iter().flat_map(AnyOf::iter).any(is_exact);
        !is_named && (other < rule || self.rules[other].restricts && !other_matches_path())
    }

    /// Whether `other`, which protects `folder`, also protects that path without its final slash, for which `rule` was chosen.
    ///
    /// `/admin/*` says that `/admin` is a folder. `re:^/[^/]+/` matches a folder of any name, and so says nothing about `/index.php`. Such
    /// a pattern yields to an earlier rule. It also yields if it would otherwise close the files at the top of the site.
    pub(super) fn covers_without_slash(&self, folded: &RuleList, other: usize, rule: Option<usize>, folder: &[u8]) -> bool {
        let path = &folder[..folder.len() - 1];
        let (parent, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
        let parent = match rule {
            _ if PlantedBug::AnyFileTakenForFolder.is_planted() => return true,
            Some(rule) if rule < other => parent,
            _ if self.protection(Some(other)) == Protection::Closed => b"/",
            _ => return true,
        };
        // In `.git` the dot starts no extension.
        let extension = name.iter().rposition(|byte| *byte == b'.').filter(|dot| *dot > 0).map_or(&b""[..], |dot| &name[dot..]);
        let arbitrary = [parent, ARBITRARY_NAME, extension, b"/"].concat();
        let conditions = folded.as_slice();
        let names_folder = |index: usize| {
            let mut patterns = conditions[index].paths.iter().flat_map(AnyOf::iter);
            self.needs_more(Some(index), rule) && patterns.any(|pattern| pattern.matches(folder) && !pattern.matches(&arbitrary))
        };
        // A rule that `other` shadows may still name it.
        !conditions[other].has_path(&arbitrary) || folded.first_for_path(folder, names_folder).is_some()
    }
}

/// Adds a final slash, or removes it.
pub(super) fn toggle_slash(path: &mut SmallVec<u8, 128>) {
    if path.ends_with(b"/") { path.truncate(path.len() - 1) } else { path.push(b'/') }
}

/// A path as servlet containers read it, if it has a `;`.
pub(super) fn without_parameters(path: &str) -> Option<String> {
    if !path.contains(';') {
        return None;
    }
    let mut bare = String::new();
    for segment in path.split('/') {
        if !bare.ends_with('/') {
            bare.push('/');
        }
        bare.push_str(segment.split_once(';').map_or(segment, |(name, _)| name));
    }
    Some(bare)
}
