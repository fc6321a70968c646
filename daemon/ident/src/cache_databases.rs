//! The namespaces of the default Redis databases.
//!
//! Database 0 is the namespace `cache`. Databases 1 to 15 are `isochrone-db1` to `isochrone-db15`. Each has its own keys, but takes its
//! settings from `cache`, and a right on `cache` covers it (R10).

use crate::Namespace;

/// The name of the built-in evictable namespace.
pub const CACHE: &str = "cache";

const PREFIX: &str = "isochrone-db";

/// The numbers and namespaces of databases 1 to 15.
pub fn cache_databases() -> impl Iterator<Item = (u32, Namespace)> {
    (1..=15).filter_map(|number| Some((number, Namespace::new(&format!("{PREFIX}{number}")).ok()?)))
}

/// Whether `name` is one of [`cache_databases`].
#[must_use]
pub fn is_cache_database(name: &str) -> bool {
    matches!(name.strip_prefix(PREFIX).map(str::as_bytes), Some([b'1'..=b'9'] | [b'1', b'0'..=b'5']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_names_are_cache_databases() {
        let candidates = (0..200).flat_map(|number| [format!("{PREFIX}{number}"), format!("{PREFIX}0{number}"), format!("db{number}")]);
        let recognized: Vec<String> = candidates.filter(|name| is_cache_database(name)).collect();
        let listed: Vec<String> = cache_databases().map(|(_, ns)| ns.to_string()).collect();
        assert_eq!(recognized, listed);
        assert_eq!(listed.len(), 15);
    }
}
