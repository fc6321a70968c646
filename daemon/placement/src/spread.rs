//! Spread (P2): how a group's replicas are divided among its parts. The parts of the cluster are regions, and those of a region are zones.
//!
//! The counts are as even as the parts' sizes allow. Every part gets the same base number of replicas, the *level*, or one per node if it
//! has fewer nodes. The remaining *extra* replicas go one each to the best-ranked parts that have a node to spare. With three replicas in
//! five regions, the level is 0 and the extra is 3, so three regions get one each.

/// Returns the level, and how many parts get one extra replica. `nodes` are the parts' sizes.
pub(crate) fn level(count: usize, nodes: &(impl Iterator<Item = usize> + Clone)) -> (usize, usize) {
    let filled = |level: usize| nodes.clone().map(|nodes| nodes.min(level)).sum::<usize>();
    let mut level = 0;
    while level < count && filled(level + 1) <= count {
        level += 1;
    }
    let rest = count - filled(level);
    (level, if filled(level + 1) > filled(level) { rest } else { 0 })
}

/// A region or zone, as ranked for one slot. The part with the greatest `best` comes first.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupPart<B> {
    /// How many nodes it has.
    pub(crate) nodes: usize,
    /// How many of those are below their load cap.
    pub(crate) open: usize,
    /// The best score in it.
    pub(crate) best: B,
}

/// Divides `count` replicas among `parts`. Returns (part, replicas) in rank order, omitting parts that get none. Extra replicas go first to
/// the parts that can take them without exceeding a load cap.
pub(crate) fn allocate<B: Ord + Copy>(count: usize, parts: &[GroupPart<B>]) -> Vec<(usize, usize)> {
    let (level, extra) = level(count, &parts.iter().map(|part| part.nodes));
    let mut counts: Vec<(usize, usize)> = parts.iter().map(|part| part.nodes.min(level)).enumerate().collect();
    counts.sort_unstable_by_key(|&(part, _)| std::cmp::Reverse((parts[part].open > level, parts[part].best)));
    for (_, count) in counts.iter_mut().filter(|(part, _)| parts[*part].nodes > level).take(extra) {
        *count += 1;
    }
    counts.retain(|&(_, count)| count > 0);
    counts.sort_by_key(|&(part, _)| std::cmp::Reverse(parts[part].best));
    counts
}

/// The lists' first items, then their second ones, and so on.
pub(crate) fn interleave<T: Copy>(lists: &[Vec<T>]) -> Vec<T> {
    let rounds = lists.iter().map(Vec::len).max().unwrap_or(0);
    (0..rounds).flat_map(|round| lists.iter().filter_map(move |list| list.get(round).copied())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(count: usize, nodes: &[usize]) -> (usize, usize) {
        level(count, &nodes.iter().copied())
    }

    #[test]
    fn p2_replicas_fall_in_distinct_parts_while_there_are_enough() {
        assert_eq!(levels(3, &[9, 9, 9, 9, 9]), (0, 3));
        assert_eq!(levels(3, &[9, 9, 9]), (1, 0));
        assert_eq!(levels(5, &[9, 9, 9]), (1, 2));
        assert_eq!(levels(5, &[1, 9, 9]), (2, 0));
        assert_eq!(levels(7, &[1, 1]), (7, 0));
        assert_eq!(levels(0, &[]), (0, 0));
    }

    #[test]
    fn the_extra_replica_goes_to_the_best_part_below_its_cap() {
        let part = |nodes, open, best| GroupPart { nodes, open, best };
        let parts = [part(2, 2, 10), part(2, 1, 30), part(1, 1, 40), part(2, 2, 20)];
        assert_eq!(allocate(2, &parts), [(2, 1), (1, 1)]);
        assert_eq!(allocate(5, &parts), [(2, 1), (1, 1), (3, 2), (0, 1)]);
    }

    #[test]
    fn interleaving_goes_round_by_round() {
        assert_eq!(interleave(&[vec![1, 2, 3], vec![4], vec![5, 6]]), [1, 4, 5, 2, 6, 3]);
    }
}
