//! The Isochrone daemon. The binary's entry points are in this library, so that other programs can use them.
//!
//! ```text
//!   cli ──serve──> server ──> node, proxy, listeners
//!       ──dev────> one `serve` process per region
//!       ──get, put, import, status ...──> HTTP to a daemon
//! ```
//!
//! Only this small crate knows the commit that is built, so a new commit rebuilds no other.

pub use isochrone_edge::http3;

const COMMIT: &str = env!("ISOCHRONE_COMMIT");

/// The command-line interface.
pub mod cli {
    /// Runs the command that the process was started with.
    pub fn main() -> std::process::ExitCode {
        isochrone_node::set_build_commit(crate::COMMIT);
        isochrone_cli::main()
    }
}

/// The node, and the process that runs one.
pub mod node {
    pub use isochrone_node::*;
    pub use isochrone_server::process::LoadAgain;
    pub use isochrone_server::sites::check_origins;

    /// Runs a daemon until it shuts down.
    ///
    /// # Errors
    /// If it cannot start, its disk fails, the council rejects it, or it must be restarted with an empty store ([`StartsOver`]).
    pub fn run(loaded: isochrone_config::Loaded, load_again: LoadAgain) -> anyhow::Result<()> {
        set_build_commit(crate::COMMIT);
        isochrone_server::process::run(loaded, load_again, isochrone_server::process::RunOptions::default())
    }
}

// The `dev` feature adds these only for the features that they enable in other crates. Cargo would warn that they are unused.
#[cfg(feature = "dev")]
use {h3_quinn as _, turmoil as _};
