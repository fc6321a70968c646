//! Pins the bytes of messages between daemons, for the tests of the crates that define them, and [the seeds of planted bugs](assert_caught).
//!
//! ```text
//!   a message's type --> probe --> its layout: every field and variant, in order --> equal to layouts/NAME.txt
//!   what a release sent (tests/releases) --> decoded as that type --> encoded again --> the same bytes
//! ```
//!
//! Postcard writes no names, so order and types are the whole format. The layout catches a change anywhere, even in a variant that is
//! rarely sent. The recordings show that the current types read what a release writes, and write what it reads.

mod layout;
mod probe;
mod recording;
mod seeds;

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use layout::LayoutText;
pub use recording::{RecordedStream, StreamKind, read_packed, recorded, releases, releases_dir, write_packed};
pub use seeds::{assert_caught, seeds};

/// With this variable set, layouts are written instead of compared.
const REWRITE: &str = "REWRITE_LAYOUTS";

/// Checks the messages of one part of the daemon. Every method panics on a mismatch.
#[derive(Default)]
#[must_use = "nothing is compared before `check`"]
pub struct MessagePins(LayoutText);

impl MessagePins {
    /// Pins a type. `samples` are messages of that type that releases have sent.
    pub fn message<'a, T: Serialize + DeserializeOwned>(mut self, label: &str, samples: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut count = 0;
        for sample in samples {
            let read: T = postcard::from_bytes(sample).unwrap_or_else(|error| panic!("{label}: {error:?}: {sample:02x?}"));
            assert_eq!(postcard::to_vec(&read).as_deref(), Ok(sample), "{label} is not written as the release wrote it");
            count += 1;
        }
        self.0.text.push_str(&format!("\n# {count} recorded\n"));
        self.0.add::<T>(label);
        self
    }

    /// Pins the request type `A` and the response type `B` of a service's calls or channels.
    pub fn exchange<A, B>(mut self, label: &str, kind: StreamKind) -> Self
    where
        A: Serialize + DeserializeOwned,
        B: Serialize + DeserializeOwned,
    {
        let streams = || recorded().filter(move |stream| stream.kind == kind);
        self.0.text.push_str(&format!("\n# {label}: {kind:?}\n"));
        self.message::<A>(&format!("{label}-ask"), streams().flat_map(RecordedStream::asks))
            .message::<B>(&format!("{label}-answer"), streams().flat_map(RecordedStream::answers))
    }

    /// Compares the layouts with the file of that name, and checks that no type of the command layer or the HTTP API is in them.
    pub fn check(self, name: &str) {
        let is_api_type = |name: &&str| name.contains("isochrone_command::") || name.contains("isochrone_edge::");
        let of_clients: Vec<_> = self.0.types.take().into_iter().filter(is_api_type).collect();
        assert!(of_clients.is_empty(), "API types change with the API and must not be sent between daemons: {of_clients:?}");
        let (path, text) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("layouts/{name}.txt")), self.0.text.trim_start());
        if std::env::var_os(REWRITE).is_some() {
            std::fs::write(&path, text).expect("the layout can be written");
        }
        let pinned = std::fs::read_to_string(&path).unwrap_or_default();
        let same = pinned.lines().zip(text.lines()).take_while(|(pinned, now)| pinned == now).count();
        assert_eq!(
            pinned.lines().nth(same),
            text.lines().nth(same),
            "{}:{}: a message has changed. If docs/formats.md allows the change, run this test with {REWRITE}=1",
            path.display(),
            same + 1
        );
    }
}
