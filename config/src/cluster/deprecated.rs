//! What the cluster file offers only for programs that were written against earlier releases.

use std::sync::{Arc, OnceLock};

use super::ClusterSpec;
use crate::deprecated::{OriginSpec, SharedSite, SiteSpec};

/// The former name of [`crate::Retention`]. It is a re-export, because a type alias cannot replace an enum in every use.
#[doc(hidden)]
pub use crate::namespace::Retention as Keeping;

/// The results of [`ClusterSpec::sites`] and [`ClusterSpec::origins`], built on first use. They follow from the site list, so equality
/// ignores them.
#[derive(Debug, Clone, Default)]
pub(crate) struct SiteCopies {
    shared: OnceLock<Vec<SharedSite>>,
    sites: OnceLock<Vec<Arc<SiteSpec>>>,
    origins: OnceLock<Vec<OriginSpec>>,
}

impl PartialEq for SiteCopies {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SiteCopies {}

impl ClusterSpec {
    /// The sites behind the caching proxy, in file order.
    #[deprecated(note = "use `site_list`")]
    #[must_use]
    pub fn sites(&self) -> &[Arc<SiteSpec>] {
        self.copies.sites.get_or_init(|| self.converted_sites().map(|site| site.with_current_lines()).collect())
    }

    /// The same sites, with the line numbers that they were parsed with.
    #[deprecated(note = "use `site_list`")]
    #[must_use]
    pub fn shared_sites(&self) -> &[SharedSite] {
        self.copies.shared.get_or_init(|| self.converted_sites().collect())
    }

    /// The [`SiteSpec::origin`] of each site, which lacks the settings in [`crate::RouteExtensions`]. Whatever needs credentials or a client
    /// certificate has `respond = 403` here. So has a rule whose conditions or upstreams a [`crate::RuleSpec`] cannot hold.
    #[deprecated(note = "use `site_list`: these origins have no access control, so their protected paths respond with 403")]
    #[must_use]
    pub fn origins(&self) -> &[OriginSpec] {
        self.copies.origins.get_or_init(|| self.converted_sites().map(|site| site.with_current_lines().closed_origin()).collect())
    }

    fn converted_sites(&self) -> impl Iterator<Item = SharedSite> {
        self.sites.0.iter().map(|listed| SharedSite {
            spec: Arc::clone(listed.released.get_or_init(|| Arc::new(SiteSpec::from(&*listed.site)))),
            line_shift: listed.line_shift,
        })
    }
}
