//! The [parts](crate::parts) of an object. An element's part is named by its kind and its name.

use bytes::Bytes;
use isochrone_ident::{NodeId, Version};

use super::codec::{decode_element, encode_element};
use super::elements::Elements;
use super::{CollectionKind, RedisObject};
use crate::Live;
use crate::parts::PartVisitor;

impl RedisObject {
    pub(crate) fn written_string(&self) -> Option<(Version, &Bytes)> {
        Some((self.base, &self.string.as_ref()?.value))
    }

    pub(crate) fn element_count(&self) -> usize {
        self.elements.len()
    }

    pub(crate) fn head(&self) -> Self {
        let string = self.string.as_ref().map(|live| Live { value: Bytes::new(), ..live.clone() });
        Self { string, elements: Elements::default(), ..self.clone() }
    }

    /// Parts refer to nodes by their index in this list. So all of them change when a node writes the key for the first time.
    fn writer_nodes(&self) -> Vec<NodeId> {
        self.writers().map(|(node, _)| node).collect()
    }

    pub(crate) fn visit_elements_not_in(&self, other: Option<&Self>, visit: PartVisitor<'_>) {
        let nodes = self.writer_nodes();
        let none = Elements::default();
        let comparable = other.filter(|other| other.writer_nodes() == nodes).map_or(&none, |other| &other.elements);
        let mut value = Vec::new();
        self.elements.for_each_different(comparable, &mut |item| {
            value.clear();
            encode_element(&item.element, nodes.clone(), &mut value);
            visit(&[&[item.kind as u8], &*item.name].concat(), &value);
        });
    }

    pub(crate) fn add_part(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        match name.split_first() {
            None => self.string.as_mut()?.value = Bytes::copy_from_slice(value),
            Some((kind, name)) => {
                let kind = *CollectionKind::ALL.get(usize::from(*kind))?;
                self.elements.insert(kind, Bytes::copy_from_slice(name), decode_element(value, self.writer_nodes())?);
            }
        }
        Some(())
    }
}
