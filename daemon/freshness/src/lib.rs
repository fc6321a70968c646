//! HTTP caching as pure functions (rule H1): RFC 9111, with 9110's conditionals and ranges, 5861, 8246 and 9213.
//!
//! ```text
//!   request, response, time ─> storing ──> Stored, or why it is not stored; stored_fields, asker_fields
//!   request, [Stored], now ──> choose ───> reuse | validate | fetch, and why
//!        validate, fetch ────> validation_fields ──> the origin ──> 304 ──> confirmed ──> refresh ──> Stored, fresh again
//!                                                       └─ fails ─> stand_in ──> a stale response, or none
//!   request, response ───────> deliver ──> whole | 304 | a part | 416
//!   unsafe request, response ──> invalidated ──> URIs; HEAD, response ──> head_effect
//! ```
//!
//! There is no clock, socket or store: the time is an argument, and decisions are returned as values. A hit (`choose` and `deliver`) does
//! not allocate.
//!
//! Where the standards leave a choice:
//! - A request for several ranges gets the complete response. A partial response without the complete length is not stored.
//! - Responses that depend on credentials, preconditions, the connection or a rate limit (such as 401, 412 and 429) are never stored,
//!   whatever their directives.
//! - `CDN-Cache-Control`, `Surrogate-Control` and `X-Accel-Expires` are tried in that order, and the first that applies replaces
//!   `Cache-Control` and `Expires`.
//! - The `safe` profile is stricter than the standards: see [`FreshnessOptions::cookies_bar_heuristics`].
//! - `stale-while-revalidate` and `stale-if-error` apply together with `s-maxage`, as origins intend, but never with `must-revalidate`.
//! - A response without a lifetime is served stale only if the origin itself allows that.
//! - If the origin fails during a reload, the client gets the stored response if it is fresh.

mod choose;
mod conditions;
mod control;
mod date;
mod deliver;
mod delta;
mod deprecated;
mod directives;
mod etag;
mod fields;
mod head;
mod invalidate;
mod lifetime;
mod lifetime_source;
mod list;
mod options;
mod part;
mod range;
mod reason;
mod sharing;
mod stale;
mod stored;
mod storing;
mod uri;
mod validate;
mod vary;

pub use choose::{Candidate, Choice, choose, select_variant};
pub use deliver::{Delivery, Part, deliver};
#[allow(deprecated)]
pub use deprecated::{Accident, Answered, Asked};
pub use fields::{asker_fields, keep_for_not_modified, remove_hop_by_hop, remove_surrogate_fields, stored_fields};
pub use head::{HeadEffect, head_effect};
pub use invalidate::invalidated;
pub use lifetime_source::lifetime_source;
pub use options::{ClientDirectives, FreshnessOptions, SetCookie};
pub use part::{ContentRange, Fragment, Joined, Piece, joined};
pub use range::ByteRange;
pub use reason::{ForwardReason, NotStored};
pub use sharing::{has_origin_lifetime, is_personal, may_share};
pub use stale::{OriginErrorKind, StandIn, stand_in};
pub use stored::{RequestView, ResponseView, Stored};
pub use storing::{allow_stale_despite_s_maxage, check_refresh, refresh, storing};
pub use uri::resolve as resolve_reference;
pub use validate::{Confirmed, confirmed, validation_fields};
pub use vary::{is_same_vary_value, selecting_fields};

/// Plumbing for the other crates of this workspace. It is not a supported API.
#[doc(hidden)]
pub mod internal {
    pub use crate::sharing::{Sharing, is_for_one_client};
}
