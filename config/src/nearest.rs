//! Suggests a known key for a misspelled one.

// It counts an insertion, a deletion, a replacement and a swap of neighbours as one edit each.
use strsim::osa_distance as distance;

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('.').unwrap_or(("", path))
}

/// Scores `known` as a suggestion for `typed`. Lower is better, and `None` is too far off. A typo ranks first, then the same name in
/// another section, then a substring match within the same section.
fn score(typed: &str, known: &str) -> Option<usize> {
    let ((section, name), (known_section, known_name)) = (split(typed), split(known));
    let joined = |path: &str| path.replace(['.', '_'], "");
    // A variable's name writes a dot as two underscores, so that one wrong underscore moves the dots.
    let edits = distance(typed, known).min(distance(&joined(typed), &joined(known)).max(1));
    if typed == known {
        return Some(0);
    }
    if edits <= 1 + name.chars().count() / 4 {
        return Some(edits);
    }
    if name == known_name {
        return Some(100 + distance(section, known_section));
    }
    let holds = name.len() >= 3 && known_name.len() >= 3 && (known_name.contains(name) || name.contains(known_name));
    (section == known_section && holds).then_some(1000 + edits)
}

/// Returns the key of `known` nearest to `typed`, if any is close enough to suggest. Ties go to the first in alphabetical order.
pub(crate) fn nearest<S: AsRef<str>>(typed: &str, known: impl IntoIterator<Item = S>) -> Option<String> {
    // No real name is this long, and computing the distance takes quadratic time.
    if typed.len() > 200 {
        return None;
    }
    let typed = typed.to_lowercase().replace('-', "_");
    let scored = known.into_iter().filter_map(|k| score(&typed, k.as_ref()).map(|s| (s, k)));
    scored.min_by(|a, b| (a.0, a.1.as_ref()).cmp(&(b.0, b.1.as_ref()))).map(|(_, k)| k.as_ref().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 5] = ["http.listen", "http.idle_timeout", "node.region", "admin.listen", "peer.listen"];

    #[test]
    fn a_swap_of_neighbours_is_one_edit() {
        assert_eq!(distance("lisetn", "listen"), 1);
        assert_eq!(distance("", "abc"), 3);
        assert_eq!(distance("kitten", "sitting"), 3);
    }

    #[test]
    fn the_nearest_key_is_the_one_meant() {
        assert_eq!(nearest("http.lisen", KNOWN).as_deref(), Some("http.listen"));
        assert_eq!(nearest("HTTP.Idle-Timeout", KNOWN).as_deref(), Some("http.idle_timeout"));
        assert_eq!(nearest("http.region", KNOWN).as_deref(), Some("node.region"));
        assert_eq!(nearest("http.timeout", KNOWN).as_deref(), Some("http.idle_timeout"));
        assert_eq!(nearest("http.idle.imeout", KNOWN).as_deref(), Some("http.idle_timeout"));
        assert_eq!(nearest("http.colour", KNOWN), None);
        assert_eq!(nearest(&"x".repeat(1_000_000), KNOWN), None);
    }
}
