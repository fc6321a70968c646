//! The progress of an upgrade, as `/v1/admin/upgrade` reports it.

use serde::Serialize;

/// The cluster's members and the formats that they write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UpgradeReport {
    /// The stage of the upgrade.
    pub state: UpgradeState,
    /// A human-readable description of that stage.
    pub sentence: String,
    /// Every member, by region and id.
    pub members: Vec<MemberRelease>,
}

/// The stages of an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradeState {
    /// A member runs another release, or does not respond.
    Waiting,
    /// All members run this release, and the upgrade can be finished.
    Ready,
    /// All members write this release's formats.
    Finished,
}

/// What one member runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberRelease {
    /// Its id.
    pub node: String,
    /// Its region.
    pub region: String,
    /// Its version, `older` if it is too old to report one, or `None` if it did not respond.
    pub release: Option<String>,
    /// The cluster format that it writes, if it reports one.
    pub format: Option<u32>,
    /// The highest cluster format that it can write, if it reports one.
    pub format_max: Option<u32>,
}
