//! The proxy's exchange as a whole, between visitors and an origin that answers by a script: in memory, and in paused time.

mod cached;
mod collapse;
mod encodings;
mod failing;
mod glances;
mod hit_paths;
mod passing;
mod ranges;
mod told;
