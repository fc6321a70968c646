//! Former names of public items. Each is re-exported at its old path.
//!
//! Enums, tuple structs and traits are hidden re-exports, because a type alias cannot replace them in every use. The compiler cannot warn
//! about a re-export, but these names are deprecated too.

/// The former name of [`crate::ComparisonBasis`].
#[deprecated(note = "renamed to `ComparisonBasis`")]
pub type Grounds = crate::ComparisonBasis;

/// The former name of [`crate::ReportedWatermarks`].
#[deprecated(note = "renamed to `ReportedWatermarks`")]
pub type Heard = crate::ReportedWatermarks;

/// The former name of [`crate::MissingWrites`].
#[deprecated(note = "renamed to `MissingWrites`")]
pub type Lack = crate::MissingWrites;

/// The former name of [`crate::UnreplicatedWrites`].
#[deprecated(note = "renamed to `UnreplicatedWrites`")]
pub type Lone = crate::UnreplicatedWrites;

/// The former name of [`crate::ChangeRecord`].
#[deprecated(note = "renamed to `ChangeRecord`")]
pub type Noted = crate::ChangeRecord;

/// The former name of [`crate::ChangePage`].
#[deprecated(note = "renamed to `ChangePage`")]
pub type NotedPage = crate::ChangePage;

/// The former name of [`crate::ChangePosition`].
#[doc(hidden)]
pub use crate::ChangePosition as Place;

impl crate::Session {
    /// The former name of [`Self::record_write`].
    #[deprecated(note = "renamed to `record_write`")]
    pub fn note_write(&mut self, version: isochrone_ident::Version, causes: &crate::Causes) {
        self.record_write(version, causes);
    }
}
