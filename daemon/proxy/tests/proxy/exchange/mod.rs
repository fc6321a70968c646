//! Tests of the whole pipeline between clients and a scripted origin, in memory with paused time.

mod access;
mod access_rules;
mod backends;
mod cached;
mod collapse;
mod encodings;
mod esi;
mod fast_path;
mod full_cache;
mod generated_access;
mod hit_paths;
mod origin_failures;
mod placeholders;
mod ranges;
mod route_settings;
mod rule_settings;
mod sharing;
mod streaming;
mod tail;
mod urls;
mod why;
mod why_fetch;
