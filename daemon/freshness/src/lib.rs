//! HTTP caching as pure functions (rule H1): RFC 9111, with 9110's conditionals and ranges, 5861, 8246 and 9213.
//!
//! ```text
//!   request, answer, times ──> storing ──> Stored, or why it is not stored; stored_fields, asker_fields
//!   request, [Stored], now ──> choose ───> reuse | validate | fetch, and why
//!        validate, fetch ────> validation_fields ──> the origin ──> 304 ──> confirmed ──> refresh ──> Stored, fresh again
//!                                                       └─ fails ─> stand_in ──> a stale answer, or none
//!   request, what is given ──> deliver ──> whole | 304 | a part | 416
//!   unsafe request, answer ──> invalidated ──> URIs; HEAD, answer ──> head_effect
//! ```
//!
//! No clock, no socket, no store: the time is an argument, and what is to be done comes out as a value. A hit, `choose` and `deliver`, allocates nothing.
//!
//! Where the standards leave a choice:
//! - A request for several ranges gets the whole answer. A part without the length of its whole is not stored.
//! - Answers that depend on credentials, conditions, the connection or a rate (401, 412, 429 and their like) are not stored, whatever they say.
//! - `CDN-Cache-Control`, `Surrogate-Control` and `X-Accel-Expires` are heard in that order, and whoever is heard replaces `Cache-Control` and `Expires`.
//! - The `safe` profile is stricter than the standards: see [`FreshnessOptions::cookies_bar_heuristics`].
//! - `stale-while-revalidate` and `stale-if-error` hold beside `s-maxage`, as origins mean them, and never beside `must-revalidate`.
//! - A reload that meets a broken origin gets what is stored and fresh.

mod accident;
mod choose;
mod conditions;
mod control;
mod date;
mod deliver;
mod delta;
mod directives;
mod etag;
mod fields;
mod head;
mod invalidate;
mod lifetime;
mod list;
mod options;
mod part;
mod range;
mod reason;
mod sharing;
mod stored;
mod storing;
mod uri;
mod validate;
mod vary;

pub use accident::{Accident, StandIn, stand_in};
pub use choose::{Candidate, Choice, choose, select_variant};
pub use deliver::{Delivery, Part, deliver};
pub use fields::{asker_fields, keep_for_not_modified, remove_hop_by_hop, remove_surrogate_fields, stored_fields};
pub use head::{HeadEffect, head_effect};
pub use invalidate::invalidated;
pub use options::{ClientDirectives, FreshnessOptions, SetCookie};
pub use part::{ContentRange, Fragment, Joined, Piece, joined};
pub use range::ByteRange;
pub use reason::{ForwardReason, NotStored};
pub use sharing::{has_origin_lifetime, is_personal, may_share};
pub use stored::{Answered, Asked, Stored};
pub use storing::{check_refresh, refresh, storing};
pub use validate::{Confirmed, confirmed, validation_fields};
pub use vary::{is_same_vary_value, selecting_fields};
