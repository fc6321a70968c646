//! Searches in a B-tree of [pages](super::page), by key, by rank and by time. Each reads only the pages on its way.

use std::ops::Range;

use bytes::Bytes;
use isochrone_ident::Hlc;

use super::page::{PageEntry, PageLink, PageTimes, Pages, entries};

/// Receives an entry of a leaf, with the page that holds its bytes.
pub(super) type LeafVisitor<'v, E, T = ()> = &'v mut dyn FnMut(&Bytes, PageEntry<'_>) -> Result<T, E>;

/// The leaf in which `is_before` becomes false, and the sum of the counts before that leaf. It must be true for a prefix of all keys.
fn descend<P: Pages>(pages: &P, root: &PageLink, is_before: &dyn Fn(&[u8]) -> bool) -> Result<(Bytes, usize), P::Error> {
    let mut link = *root;
    let mut count = 0;
    loop {
        let page = pages.page(&link)?;
        if link.height == 0 {
            return Ok((page, count));
        }
        let mut children = entries(&page);
        let mut child = children.next().ok_or_else(|| pages.corrupt())?;
        for next in children.take_while(|next| is_before(next.key)) {
            count += child.count as usize;
            child = next;
        }
        link = pages.child(child.value)?;
    }
}

/// The value of a key.
pub(super) fn get<P: Pages>(pages: &P, root: &PageLink, key: &[u8]) -> Result<Option<Bytes>, P::Error> {
    let (leaf, _) = descend(pages, root, &|other| other <= key)?;
    Ok(entries(&leaf).find(|entry| entry.key == key).map(|entry| leaf.slice_ref(entry.value)))
}

/// The sum of the counts of the leading entries for whose keys `is_before` is true.
pub(super) fn count_before<P: Pages>(pages: &P, root: &PageLink, is_before: &dyn Fn(&[u8]) -> bool) -> Result<usize, P::Error> {
    let (leaf, count) = descend(pages, root, is_before)?;
    Ok(count + entries(&leaf).take_while(|entry| is_before(entry.key)).map(|entry| entry.count as usize).sum::<usize>())
}

/// Visits the entries with these ranks. An entry whose count is 0 has no rank.
pub(super) fn visit_ranks<P: Pages>(
    pages: &P,
    link: &PageLink,
    ranks: Range<usize>,
    visit: LeafVisitor<'_, P::Error>,
) -> Result<(), P::Error> {
    let page = pages.page(link)?;
    let mut start = 0;
    for entry in entries(&page) {
        let end = start + entry.count as usize;
        if start.max(ranks.start) < end.min(ranks.end) {
            if link.height == 0 {
                visit(&page, entry)?;
            } else {
                visit_ranks(pages, &pages.child(entry.value)?, ranks.start.saturating_sub(start)..ranks.end - start, visit)?;
            }
        }
        start = end;
    }
    Ok(())
}

/// Visits the entries whose keys are greater than `after`, in order, for as long as `visit` returns `true`. Returns whether it always did.
pub(super) fn visit_after<P: Pages>(
    pages: &P,
    link: &PageLink,
    after: &[u8],
    visit: LeafVisitor<'_, P::Error, bool>,
) -> Result<bool, P::Error> {
    let page = pages.page(link)?;
    let mut entries = entries(&page).peekable();
    while let Some(entry) = entries.next() {
        let goes_on = if link.height == 0 {
            entry.key <= after || visit(&page, entry)?
        } else {
            entries.peek().is_some_and(|next| next.key <= after) || visit_after(pages, &pages.child(entry.value)?, after, visit)?
        };
        if !goes_on {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Visits the entries with the sorted `keys`, and all entries of the leaves whose times are wanted.
pub(super) fn visit_selected<P: Pages>(
    pages: &P,
    link: &PageLink,
    mut keys: &[Vec<u8>],
    wants: &dyn Fn(&PageTimes) -> bool,
    visit: LeafVisitor<'_, P::Error>,
) -> Result<(), P::Error> {
    let has_times = wants(&link.times);
    if keys.is_empty() && !has_times {
        return Ok(());
    }
    let page = pages.page(link)?;
    let mut entries = entries(&page).peekable();
    while let Some(entry) = entries.next() {
        let count = entries.peek().map_or(keys.len(), |next| keys.partition_point(|key| key[..] < *next.key));
        let (own, later) = keys.split_at(count);
        keys = later;
        if link.height > 0 && (has_times || count > 0) {
            visit_selected(pages, &pages.child(entry.value)?, own, wants, visit)?;
        } else if link.height == 0 && (has_times || own.iter().any(|key| key == entry.key)) {
            visit(&page, entry)?;
        }
    }
    Ok(())
}

/// Visits the leaves with the oldest live parts first, for as long as they can have one that is older than `oldest`. `visit`
/// returns the time of an entry that it accepts.
pub(super) fn visit_oldest<P: Pages>(
    pages: &P,
    link: &PageLink,
    oldest: &mut Option<Hlc>,
    visit: LeafVisitor<'_, P::Error, Option<Hlc>>,
) -> Result<(), P::Error> {
    if link.times.live_since.is_none_or(|since| oldest.is_some_and(|oldest| oldest <= since)) {
        return Ok(());
    }
    let page = pages.page(link)?;
    if link.height == 0 {
        for entry in entries(&page) {
            *oldest = oldest.iter().copied().chain(visit(&page, entry)?).min();
        }
        return Ok(());
    }
    let mut children = entries(&page).map(|entry| pages.child(entry.value)).collect::<Result<Vec<_>, _>>()?;
    children.sort_by_key(|child| child.times.live_since);
    children.iter().try_for_each(|child| visit_oldest(pages, child, oldest, visit))
}

/// Checks every page.
pub(super) fn verify<P: Pages>(pages: &P, root: &PageLink) -> Result<(), P::Error> {
    visit_selected(pages, root, &[], &|_| true, &mut |_, _| Ok(()))
}
