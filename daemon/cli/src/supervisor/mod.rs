//! `isochrone serve --supervise`: a small parent that owns every process of a daemon, as nginx's master does.
//!
//! ```text
//!   isochrone restart ──supervisor.sock──> supervisor ──stdin──> the current process
//!                                               ├─────────────> a candidate, which takes over from it or fails
//!                                               └─────────────> replaced processes, which finish their responses
//! ```
//!
//! Each child's stdin is a socket. The child sends [`Report`]s on it, and exits when it closes. The supervisor outlasts upgrades, so later
//! releases must keep the reports readable for it.

mod child;
mod parent;
mod restart;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub(crate) use child::{follow, is_child, report_failure, report_serving};
pub(crate) use parent::run;
pub(crate) use restart::{RestartArgs, restart};

/// Marks a child. It does not start with `ISOCHRONE_`, which would make it a setting.
const CHILD_VARIABLE: &str = "_ISOCHRONE_SUPERVISED";
const SOCKET_FILE: &str = "supervisor.sock";
const RESTART_REQUEST: &[u8; 8] = b"restart\n";

/// One line of JSON, from a child to the supervisor, or from the supervisor to `isochrone restart`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Report {
    Serving { data_dir: PathBuf, pid: u32, is_ready: bool },
    Failed { reason: String },
}

impl Report {
    fn line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reports_keep_their_bytes() {
        let serving = Report::Serving { data_dir: "/d".into(), pid: 7, is_ready: true };
        assert_eq!(serving.line(), "{\"serving\":{\"data_dir\":\"/d\",\"pid\":7,\"is_ready\":true}}\n");
        assert_eq!(Report::Failed { reason: "a\nb".into() }.line(), "{\"failed\":{\"reason\":\"a\\nb\"}}\n");
    }
}
