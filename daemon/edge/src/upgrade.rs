//! How far an upgrade is: what `/v1/admin/upgrade` answers.

use serde::Serialize;

/// The cluster's members and the formats that they write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UpgradeReport {
    /// What can be done now.
    pub state: UpgradeState,
    /// The same for a person.
    pub sentence: String,
    /// Every member, by region and id.
    pub members: Vec<MemberRelease>,
}

/// Where an upgrade stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradeState {
    /// Some member runs another release, or does not answer.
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
    /// Its version, or `older` where it is too old to tell. `None`: it did not answer.
    pub release: Option<String>,
    /// The cluster format that it writes, where it tells.
    pub format: Option<u32>,
    /// The highest cluster format that it can write, likewise.
    pub format_max: Option<u32>,
}
