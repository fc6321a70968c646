//! A row's bytes told by what they were before: for the log, where a large set gets one member more.
//!
//! A patch is a sequence of steps in postcard. Each gives some new bytes, then names a range of the earlier ones.

/// So many equal bytes are taken for the same place in both.
const ANCHOR_BYTES: usize = 32;
/// How far behind a difference the two are looked at for such a place, nearest first.
const REACHES: [usize; 4] = [32, 256, 2 << 10, 16 << 10];
/// What differs in more places is not worth the search.
const STEPS_MAX: usize = 64;

type PatchStep<'a> = (&'a [u8], usize, usize);

/// The patch that makes `new` of `old`. `None`: it would not be much shorter than `new`.
pub(crate) fn between(old: &[u8], new: &[u8]) -> Option<Vec<u8>> {
    let mut steps: Vec<PatchStep<'_>> = Vec::new();
    let (mut at, mut rest) = (0, new);
    while steps.len() < STEPS_MAX
        && let Some((skipped, fresh)) = anchor(&old[at..], rest)
    {
        let from = at + skipped;
        let same = same_bytes(&old[from..], &rest[fresh..]);
        steps.push((&rest[..fresh], from, same));
        (at, rest) = (from + same, &rest[fresh + same..]);
    }
    steps.push((rest, 0, 0));
    let told: usize = steps.iter().map(|(fresh, ..)| fresh.len()).sum();
    (told < new.len() / 2).then(|| crate::codec::encode(&steps))
}

/// What a patch makes of `old`. `None`: it is no patch for it.
pub(crate) fn apply(old: &[u8], patch: &[u8]) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(old.len() + patch.len());
    for (fresh, from, count) in postcard::from_bytes::<Vec<PatchStep<'_>>>(patch).ok()? {
        new.extend_from_slice(fresh);
        new.extend_from_slice(old.get(from..)?.get(..count)?);
    }
    Some(new)
}

/// A place in each from which they go on alike.
fn anchor(old: &[u8], new: &[u8]) -> Option<(usize, usize)> {
    REACHES.into_iter().find_map(|reach| {
        let wanted = old.get(reach..reach + ANCHOR_BYTES)?;
        Some((reach, new.windows(ANCHOR_BYTES).take(2 * reach).position(|window| window == wanted)?))
    })
}

/// How many bytes they begin with alike.
fn same_bytes(one: &[u8], other: &[u8]) -> usize {
    const BLOCK: usize = 256;
    let whole = BLOCK * one.chunks_exact(BLOCK).zip(other.chunks_exact(BLOCK)).take_while(|(one, other)| one == other).count();
    whole + one[whole..].iter().zip(&other[whole..]).take_while(|(one, other)| one == other).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_few_edits_make_a_short_patch_that_gives_the_new_bytes(
            edits in prop::collection::vec((0..39_000_usize, 0..40_usize, prop::collection::vec(any::<u8>(), 0..40)), 0..4),
        ) {
            let old: Vec<u8> = (0..10_000_u32).flat_map(u32::to_le_bytes).collect();
            let mut new = old.clone();
            for (at, removed, added) in edits {
                new.splice(at..at + removed, added);
            }
            let patch = between(&old, &new).expect("they are alike");
            prop_assert_eq!(apply(&old, &patch), Some(new));
        }

        #[test]
        fn no_patch_panics(old: Vec<u8>, patch: Vec<u8>) {
            let _ = apply(&old, &patch);
        }
    }
}
