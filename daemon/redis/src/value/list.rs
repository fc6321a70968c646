//! Lists.

use std::collections::VecDeque;

use bytes::Bytes;

/// Elements in the order in which they were placed.
#[derive(Clone, Debug, PartialEq)]
pub struct List {
    elements: VecDeque<Bytes>,
    payload_bytes: usize,
}

impl List {
    pub(crate) fn empty() -> &'static Self {
        static EMPTY: List = List { elements: VecDeque::new(), payload_bytes: 0 };
        &EMPTY
    }

    /// The elements, from left to right.
    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.elements.iter()
    }

    pub(crate) fn elements(&self) -> &VecDeque<Bytes> {
        &self.elements
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Replaces up to `count` elements at `index`, and returns them. At either end, its cost does not depend on the list's length.
    pub(crate) fn splice(&mut self, index: usize, count: usize, inserted: &[Bytes]) -> Vec<Bytes> {
        let index = index.min(self.elements.len());
        self.elements.rotate_left(index);
        let removed: Vec<Bytes> = self.elements.drain(..count.min(self.elements.len() - index)).collect();
        for element in inserted.iter().rev() {
            self.elements.push_front(element.clone());
        }
        self.elements.rotate_right(index);
        self.payload_bytes += inserted.iter().map(Bytes::len).sum::<usize>();
        self.payload_bytes -= removed.iter().map(Bytes::len).sum::<usize>();
        removed
    }
}

impl FromIterator<Bytes> for List {
    fn from_iter<I: IntoIterator<Item = Bytes>>(elements: I) -> Self {
        let elements: VecDeque<Bytes> = elements.into_iter().collect();
        Self { payload_bytes: elements.iter().map(Bytes::len).sum(), elements }
    }
}
