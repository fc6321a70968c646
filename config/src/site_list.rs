//! The sites of one version of the cluster file.

use std::sync::Arc;

use crate::deprecated::ReleasedSite;
use crate::site::Site;

/// The sites of a cluster file, in order. Versions of a file share the sites that have not changed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SiteList(pub(crate) Vec<ListedSite>);

impl SiteList {
    /// The sites. Their rules have the line numbers of the version in which the site last changed.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Site> {
        self.0.iter().map(|listed| &*listed.site)
    }

    /// Appends a site.
    pub fn push(&mut self, site: Site) {
        self.0.push(site.into());
    }
}

impl<S: Into<Site>> FromIterator<S> for SiteList {
    fn from_iter<I: IntoIterator<Item = S>>(sites: I) -> Self {
        Self(sites.into_iter().map(|site| ListedSite::from(site.into())).collect())
    }
}

/// A site and its position in one version of the file. Inserting a line therefore does not copy every site below it. Equality ignores the
/// position.
#[derive(Debug, Clone)]
pub struct ListedSite {
    /// The settings.
    pub site: Arc<Site>,
    /// How many lines the site has moved down since it was parsed.
    pub line_shift: isize,
    pub(crate) released: ReleasedSite,
}

impl ListedSite {
    /// The entries of a list.
    #[must_use]
    pub fn all_of(list: &SiteList) -> &[Self] {
        &list.0
    }
}

impl From<Site> for ListedSite {
    fn from(site: Site) -> Self {
        Self { site: Arc::new(site), line_shift: 0, released: ReleasedSite::default() }
    }
}

impl PartialEq for ListedSite {
    fn eq(&self, other: &Self) -> bool {
        self.site == other.site
    }
}

impl Eq for ListedSite {}
