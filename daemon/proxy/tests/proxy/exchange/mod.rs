//! Tests of the whole pipeline between clients and a scripted origin, in memory with paused time.

mod cached;
mod collapse;
mod encodings;
mod failing;
mod glances;
mod hit_paths;
mod passing;
mod ranges;
mod told;
