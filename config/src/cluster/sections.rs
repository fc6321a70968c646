//! The fast path for parsing a cluster file: site by site, reusing the sites whose text has not changed.
//!
//! The text is split before every line that looks like `[[origin]]` or another table at the top level. If such a line is inside a string or
//! an array, the section before it is not valid TOML. So the split is right if every section is valid on its own.
//!
//! The fast path reports no errors. It returns `None` for any error or unusual layout, and the caller parses the whole file.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use foldhash::fast::FixedState;

use super::changes::differing;
use super::file_level::origin_requirement;
use super::preset_expansion::with_preset;
use super::site_source::{SiteSource, SiteText, shift_lines, take_origins};
use super::{ClusterSpec, finish};
use crate::cluster_keys::CLUSTER;
use crate::declaration::FromRow;
use crate::hidden_origins::push_hidden;
use crate::key_spec::Kind;
use crate::origin_rules::origin_problems;
use crate::site::{ORIGIN, Site};
use crate::site_list::ListedSite;
use crate::strict::{SecretFiles, read_file};

/// An origin can reference a file only if its text has one of these. A backslash may be an escape in a quoted key.
const FILE_REFERENCE_SIGNS: [&str; 5] = ["_file", "errors", "\\u", "\\U", "\\x"];

/// One origin, or the text between two origins.
struct Section<'a> {
    text: &'a str,
    is_origin: bool,
    lines_before: usize,
}

fn split(text: &str) -> Vec<Section<'_>> {
    let mut sections = Vec::new();
    let (mut start, mut end) = (0, 0);
    let mut open = Section { text: "", is_origin: false, lines_before: 0 };
    for (lines_before, line) in text.split_inclusive('\n').enumerate() {
        let header = line.trim_ascii_start().strip_prefix('[');
        let array = header.and_then(|rest| rest.strip_prefix('[')?.split_once("]]")).map(|(name, _)| name.trim_ascii());
        let is_origin = array == Some("origin");
        let is_other = || {
            matches!(array, Some("namespace" | "token" | "jwt_token" | "redis_database"))
                || header.is_some_and(|rest| rest.starts_with("acme") || rest.starts_with("audit"))
        };
        if is_origin || open.is_origin && is_other() {
            sections.push(Section { text: &text[start..end], ..open });
            (open, start) = (Section { text: "", is_origin, lines_before }, end);
        }
        end += line.len();
    }
    sections.push(Section { text: &text[start..], ..open });
    sections
}

/// A file that was parsed site by site.
pub(crate) struct SectionedFile {
    pub(crate) spec: ClusterSpec,
    parts: Vec<FilledPart>,
    /// The length of the text.
    bytes: usize,
}

/// A section with referenced files inlined.
enum FilledPart {
    Origin(Arc<SiteText>),
    Other(String),
}

impl SectionedFile {
    /// Parses `text`, and reuses the sites of `previous`.
    pub(crate) fn parse(text: &str, path: &Path, files: SecretFiles, previous: &ClusterSpec) -> Option<Self> {
        let sections = split(text);
        let origins: Vec<&str> = sections.iter().filter(|section| section.is_origin).map(|section| section.text).collect();
        let count = origins.len();
        if count == 0 || count > Kind::tables_max(ORIGIN) {
            return None;
        }
        let known = KnownSites::of(previous, &origins);
        let (mut sites, mut sources) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let (mut parts, mut others) = (Vec::with_capacity(sections.len()), String::new());
        for section in &sections {
            if section.is_origin {
                let (site, text) = known.reuse(sites.len(), section).or_else(|| parse_site(section, path, files))?;
                sites.push(site);
                sources.push(SiteSource::Section { text: Arc::clone(&text), lines_before: section.lines_before });
                parts.push(FilledPart::Origin(text));
            } else {
                let filled = fill_other(section.text, path, files)?;
                others.push_str(&filled);
                parts.push(FilledPart::Other(filled));
            }
        }
        let others = read_file(&CLUSTER, &others, path, SecretFiles::Refuse);
        if others.values.contains_key("origin") || !known.has_same_names(&sites) && has_duplicates(&sites) {
            return None;
        }
        Some(Self { spec: finish(others, path).ok()?.with_sites(sites, sources), parts, bytes: text.len() })
    }

    /// The text with referenced files inlined.
    pub(crate) fn filled(&self) -> String {
        let texts = self.parts.iter().map(|part| match part {
            FilledPart::Origin(text) => &*text.filled,
            FilledPart::Other(text) => text.as_str(),
        });
        texts.collect()
    }

    /// The same after [`crate::hide_origins`].
    pub(crate) fn hidden(&self) -> String {
        let mut hidden = String::with_capacity(self.bytes * 3 / 2);
        for part in &self.parts {
            match part {
                FilledPart::Origin(text) => push_hidden(&mut hidden, &text.filled),
                FilledPart::Other(text) => hidden.push_str(text),
            }
        }
        hidden
    }
}

/// Inlines the referenced files of a text with more than `origins_min` origins. Origins that reference none are not parsed.
pub(crate) fn inline_files(text: &str, path: &Path, origins_min: usize) -> Option<String> {
    let sections = split(text);
    if sections.iter().filter(|section| section.is_origin).count() <= origins_min {
        return None;
    }
    let mut filled = String::with_capacity(text.len());
    for section in sections {
        if section.is_origin && !FILE_REFERENCE_SIGNS.iter().any(|sign| section.text.contains(sign)) {
            filled.push_str(section.text);
            continue;
        }
        let source = read_file(&CLUSTER, section.text, path, SecretFiles::Follow);
        if !source.problems.is_empty() {
            return None;
        }
        filled.push_str(&source.filled(section.text));
    }
    Some(filled)
}

/// The sites of an earlier file. Those before and after the edited part are found by their position, and the others by their text.
struct KnownSites<'a> {
    spec: &'a ClusterSpec,
    /// The edited part of the earlier file, and of the new one.
    old: Range<usize>,
    new: Range<usize>,
    indexes: HashMap<&'a str, usize, FixedState>,
}

/// The texts that give the same site as `source`.
fn texts_of(source: &SiteSource) -> impl Iterator<Item = &str> {
    let text = if let SiteSource::Section { text, .. } = source { Some(text) } else { None };
    text.into_iter().flat_map(|text| text.written.iter().chain([&text.filled])).map(|text| &**text)
}

impl<'a> KnownSites<'a> {
    fn of(spec: &'a ClusterSpec, origins: &[&str]) -> Self {
        let (old, new) = differing(spec.sources(), origins, |source, text| texts_of(source).any(|known| known == *text));
        let indexes = old.clone().flat_map(|index| texts_of(&spec.sources()[index]).map(move |text| (text, index))).collect();
        Self { spec, old, new, indexes }
    }

    /// The site for the origin at `position` in the new file.
    fn reuse(&self, position: usize, section: &Section<'_>) -> Option<(ListedSite, Arc<SiteText>)> {
        let index = match position {
            _ if position < self.new.start => position,
            _ if position >= self.new.end => position - self.new.end + self.old.end,
            _ => *self.indexes.get(section.text)?,
        };
        let SiteSource::Section { text, lines_before } = &self.spec.sources()[index] else { return None };
        let mut site = self.spec.sites.0[index].clone();
        site.line_shift += section.lines_before.cast_signed() - lines_before.cast_signed();
        Some((site, Arc::clone(text)))
    }

    /// Whether each of `sites` has the name and hosts of the earlier site at its position. There are no duplicates then.
    fn has_same_names(&self, sites: &[ListedSite]) -> bool {
        let names = |listed: &'_ ListedSite| (listed.site.name.clone(), listed.site.hosts.clone());
        self.spec.sites.0[self.old.clone()].iter().map(names).eq(sites[self.new.clone()].iter().map(names))
    }
}

fn parse_site(section: &Section<'_>, path: &Path, files: SecretFiles) -> Option<(ListedSite, Arc<SiteText>)> {
    let mut source = read_file(&CLUSTER, section.text, path, files);
    let rows = take_origins(&mut source);
    if !source.problems.is_empty() || !source.values.is_empty() || !origin_problems(path, &rows).is_empty() {
        return None;
    }
    let [mut row] = <[_; 1]>::try_from(rows).ok()?;
    let filled = source.filled(section.text);
    let is_changed = filled != section.text;
    if is_changed && filled.lines().count() != section.text.lines().count() {
        return None;
    }
    shift_lines(&mut row, section.lines_before);
    let written = (is_changed && files == SecretFiles::Refuse).then(|| section.text.into());
    let text = SiteText { filled: filled.into(), written, requirement: origin_requirement(&row) };
    Some((Site::of(&with_preset(&row)).into(), Arc::new(text)))
}

fn fill_other(text: &str, path: &Path, files: SecretFiles) -> Option<String> {
    let source = read_file(&CLUSTER, text, path, files);
    source.problems.is_empty().then(|| source.filled(text))
}

/// Whether two sites have the same name or a common host.
fn has_duplicates(sites: &[ListedSite]) -> bool {
    let mut names = HashSet::with_capacity_and_hasher(sites.len(), FixedState::default());
    let mut hosts = HashSet::with_capacity_and_hasher(2 * sites.len(), FixedState::default());
    let mut origins = sites.iter().map(|listed| &listed.site);
    !origins.all(|origin| names.insert(origin.name.as_str()) && origin.hosts.iter().all(|host| hosts.insert(host.as_str())))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::parse_whole;
    use crate::diff;
    use crate::hidden_origins::hide_origins;

    /// Parts of a file. `@` becomes a small number, so that names sometimes collide.
    const USUAL: [&str; 8] = [
        "[[origin]]\nhosts = 's@.test'\nupstreams = 'http://app'\n",
        "[[origin]]\nname = 'n@'\nhosts = [\n  'n@.test',\n]\nupstreams = 'http://app'\npreset = 'wordpress'\n\n# a comment\n",
        "  [[ origin ]] # [[token]]\nhosts = 'r@.test'\nupstreams = 'http://app'\npreset = 'shopware'\n[[origin.rule]]\nrespond = 403\n",
        "[[origin]]\r\nhosts = 'd@.test'\r\nupstreams = 'http://app'\r\n[[origin.rule]]\r\ncache.ttl = '1.5h'\r\nesi = 'on'\r\n",
        "[[namespace]]\nname = 'a@'\nmode = 'eventual'\nttl_max = '1h30m'\n",
        "[[namespace]]\nname = 'b@'\nmode = 'strong'\n",
        "\n# a comment\n",
        "[audit]\nretention = '1@d'\n",
    ];
    const UNUSUAL: [&str; 15] = [
        "[[origin.rule]]\nmatch.path = '/@'\n",
        "[origin.errors]\n503 = '''<p>\n[[origin]]\nhosts = 'x@.test'\nupstreams = 'http://app'\n# '''\n",
        "[origin.errors]\n502 = '''<p>\n[[namespace]]\n'''\n",
        "[['origin']]\nhosts = 'q@.test'\nupstreams = 'http://app'\n",
        "[[\"namespace\"]]\nname = 'c@'\nmode = 'strong'\n",
        "[[origin]]\nname = 's@.test'\nhosts = 'n@.test'\nupstreams = 'http://app'\n",
        "[[origin]]\nname = 'n@'\nhosts = 'o@.test'\nupstreams = 'http://app'\n",
        "[[origin]]\nhosts = 't@.test'\nupstreams = ['http://app', { url = 'http://app', weight = 2 }]\n",
        "[[origin]]\nhosts = 'u@.test'\nupstreams = 'http://app'\nkeep_alive = '''\n1.5h'''\n[[origin.rule]]\n",
        "[[namespace]]\nmode = 'strong'\nname = '''\n",
        "[[namespace]]'''\n",
        "origin = []\n",
        "cluster = 'c'\n",
        "tries = 3\n",
        "[[origin]] x\n",
    ];

    fn part(forms: &'static [&'static str]) -> impl Strategy<Value = String> {
        (prop::sample::select(forms), 0..6_u8).prop_map(|(form, number)| form.replace('@', &number.to_string()))
    }

    fn any_part() -> impl Strategy<Value = String> {
        prop_oneof![8 => part(&USUAL), 1 => part(&UNUSUAL)]
    }

    fn by_sections(text: &str, previous: &ClusterSpec) -> Option<SectionedFile> {
        SectionedFile::parse(text, Path::new("f"), SecretFiles::Refuse, previous)
    }

    proptest! {
        #[test]
        fn parsing_site_by_site_gives_the_same_as_parsing_the_whole_file(
            mut parts in prop::collection::vec(any_part(), 1..7),
            (added, at, removed) in (any_part(), any::<prop::sample::Index>(), 0..2_usize),
        ) {
            let whole = |text: &str| parse_whole(text, Path::new("f"), SecretFiles::Refuse);
            let before = parts.concat();
            let previous = by_sections(&before, &ClusterSpec::default()).map(|file| file.spec);
            let at = at.index(parts.len());
            parts.splice(at..at + removed, [added]);
            let text = parts.concat();
            let Some(fast) = by_sections(&text, &previous.clone().unwrap_or_default()) else { return Ok(()) };
            let (slow, filled) = whole(&text).map_err(|problems| TestCaseError::fail(problems.to_string()))?;
            prop_assert_eq!(&fast.spec, &slow);
            // Unlike equality, `Debug` includes line numbers.
            #[allow(deprecated)] // it has the current line numbers
            let shown = |spec: &ClusterSpec| format!("{:?}", (spec.sites(), spec.origin_tables(), spec.required_level("")));
            prop_assert_eq!(shown(&fast.spec), shown(&slow));
            prop_assert_eq!((fast.hidden(), fast.filled()), (hide_origins(&filled), filled));
            if let Some(previous) = previous {
                prop_assert_eq!(diff(&previous, &fast.spec), diff(&whole(&before).expect("it is valid").0, &slow));
            }
        }
    }

    #[test]
    fn usual_files_take_the_fast_path_and_share_their_unchanged_sites() {
        let text = USUAL.concat().replace('@', "1");
        let first = by_sections(&text, &ClusterSpec::default()).expect("a usual file").spec;
        let shared = |text: &str| -> Vec<bool> {
            let second = by_sections(text, &first).expect("a usual file").spec;
            first.sites.0.iter().zip(second.sites.0).map(|(before, after)| Arc::ptr_eq(&before.site, &after.site)).collect()
        };
        assert_eq!(shared(&text.replace("s1.test", "s2.test")), [false, true, true, true]);
        assert_eq!(shared(&format!("\n{text}")), [true; 4]);
    }
}
